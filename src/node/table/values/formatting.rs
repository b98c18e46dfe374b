//! Formats counts, sizes and reasons for messages.

/// `1 free port`, `2 free ports`.
pub(crate) fn number_of(count: u64, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

pub(crate) fn after_colon(reason: &str) -> String {
    if reason.is_empty() { String::new() } else { format!(": {reason}") }
}

/// Formats bytes in the largest unit that fits, rounded down to a tenth: 24 564 MiB are `23.9 GiB`.
/// The usable memory of a GPU is rarely a round number.
pub(crate) fn rounded_size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let (shift, unit) =
        units.into_iter().find(|(shift, _)| bytes >> shift > 0).unwrap_or((0, "bytes"));
    match (bytes >> shift, ((bytes % (1 << shift)) * 10) >> shift) {
        (whole, 0) => format!("{whole} {unit}"),
        (whole, tenths) => format!("{whole}.{tenths} {unit}"),
    }
}
