//! Draws the refused demand of each policy as SVG.

use itertools::Itertools as _;
use portwarden_svg::{BLUE, GRAY, ORANGE, document, text};

use crate::Curve;

const COLORS: [&str; 3] = [GRAY, ORANGE, BLUE];
/// The percentage at the top of the plot.
const REFUSED_MAX: u32 = 20;

fn x(requested: f64) -> f64 {
    60.0 + 4.8 * requested
}

fn y(refused: f64) -> f64 {
    330.0 - 260.0 * refused / f64::from(REFUSED_MAX)
}

pub fn svg(curves: &[(&str, Curve)]) -> String {
    let mut lines =
        vec![text(x(50.0), 374.0, "middle", "#444", "requested, in percent of the capacity")];
    for refused in (0..=REFUSED_MAX).step_by(5).map(f64::from) {
        lines.push(format!(
            r##"<path d="M{} {}H{}" stroke="#ddd"/>"##,
            x(0.0),
            y(refused),
            x(100.0)
        ));
        lines.push(text(x(0.0) - 8.0, y(refused) + 4.0, "end", "#444", &format!("{refused} %")));
    }
    for requested in (0..=100).step_by(20).map(f64::from) {
        lines.push(text(x(requested), y(0.0) + 20.0, "middle", "#444", &format!("{requested} %")));
    }
    for ((policy, granted), color) in curves.iter().zip(COLORS) {
        let point = |(requested, granted): (u32, &f64)| {
            let requested = f64::from(requested);
            format!("{:.1},{:.1}", x(requested), y((requested - granted).max(0.0)))
        };
        let points = (0..).zip(granted).map(point).join(" ");
        lines.push(format!(
            r#"<polyline points="{points}" fill="none" stroke="{color}" stroke-width="2.5"/>"#
        ));
        let label = format!("{policy}: {:.1} % granted", granted[100]);
        lines.push(text(x(100.0) + 8.0, y(100.0 - granted[100]) + 4.0, "start", color, &label));
    }
    document(
        "Refused demand as a fleet of 6 212 GPUs fills up",
        "In percent of the capacity; lower is better. A third of the demand names its models.",
        lines,
    )
}
