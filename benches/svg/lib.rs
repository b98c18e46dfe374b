//! The parts from which a benchmark builds its plot.

/// Readers with a color vision deficiency can distinguish these colors.
pub const GRAY: &str = "#777777";
pub const ORANGE: &str = "#d55e00";
pub const BLUE: &str = "#0072b2";

pub fn text(x: f64, y: f64, anchor: &str, color: &str, text: &str) -> String {
    format!(r#"<text x="{x:.0}" y="{y:.0}" text-anchor="{anchor}" fill="{color}">{text}</text>"#)
}

/// An image of 740 by 385 units. The `elements` begin below the subtitle, at a height of about 60.
pub fn document(title: &str, subtitle: &str, elements: Vec<String>) -> String {
    let mut lines = vec![
        concat!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 740 385" "#,
            r#"font-family="sans-serif" font-size="13">"#
        )
        .into(),
        r#"<rect width="740" height="385" fill="white"/>"#.into(),
        format!(r#"<text x="20" y="26" font-size="15" font-weight="bold">{title}</text>"#),
        text(20.0, 46.0, "start", "#444", subtitle),
    ];
    lines.extend(elements);
    lines.join("\n") + "\n</svg>\n"
}
