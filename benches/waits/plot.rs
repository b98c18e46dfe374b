//! Draws the mean wait under each rule as SVG, with one panel of bars for each fleet.

use portwarden_svg::{BLUE, GRAY, ORANGE, document, text};

use crate::{FLEETS, Rule, Waits};

/// The left edge of the bars of each panel.
const PANELS: [f64; 2] = [250.0, 500.0];
const BAR_LENGTH_MAX: f64 = 170.0;

pub fn svg(results: &[(Rule, [Waits; 2])]) -> String {
    let y = |row: usize| 115.0 + 45.0 * row as f64;
    let names = results.iter().enumerate();
    let mut lines: Vec<_> = names
        .map(|(row, (rule, _))| text(20.0, y(row) + 4.0, "start", "#444", rule.name()))
        .collect();
    for (panel, (fleet, left)) in FLEETS.iter().zip(PANELS).enumerate() {
        lines.push(text(left, 82.0, "start", "#444", fleet.name));
        let longest = results.iter().map(|(_, waits)| waits[panel].all).fold(0.0, f64::max);
        for (row, (rule, waits)) in results.iter().enumerate() {
            let color = match rule {
                Rule::NoReservations => GRAY,
                Rule::Easy => ORANGE,
                Rule::NoTimes | Rule::LongestTimes | Rule::TrueTimes => BLUE,
            };
            let (hours, y) = (waits[panel].all, y(row));
            let length = BAR_LENGTH_MAX * hours / longest;
            lines.push(format!(
                r#"<path d="M{left} {y}h{length:.1}" stroke="{color}" stroke-width="24"/>"#
            ));
            lines.push(text(
                left + length + 8.0,
                y + 4.0,
                "start",
                color,
                &format!("{hours:.2} h"),
            ));
        }
    }
    document(
        "Mean wait of a job, with the run times of a production trace",
        "Lower is better. Each panel has its own scale. Without reservations, a large job can \
         starve.",
        lines,
    )
}
