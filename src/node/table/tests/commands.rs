//! Tests of the properties of commands.

use super::*;

#[test]
fn gpu_quarantine_is_urgent_and_its_weight_covers_its_texts() {
    let indexes: Vec<u32> = (0..limits::GPUS_PER_WORKER_MAX as u32).collect();
    let command = observe_gpus("w", &indexes, "GPU-0");
    let Properties { lane, weight_bytes, .. } = command.properties();
    let texts_bytes = indexes.len() * (limits::GPU_TEXT_MAX_BYTES + limits::REASON_MAX_BYTES);
    assert!(weight_bytes > texts_bytes, "{weight_bytes}");
    assert_eq!((lane, lift_gpus("w", &[0]).properties().lane), (Lane::Urgent, Lane::Urgent));
}

#[test]
fn weight_of_a_claim_covers_its_exclusions() {
    let exclusions =
        (0..16).map(|number| (worker(&format!("w{number:0250}")), [0].into())).collect();
    let command = allocate(&[Claim { exclusions, ..claim("a", "w").count(1) }]);
    assert!(command.properties().weight_bytes > 16 * 250);
}
