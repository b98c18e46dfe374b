//! Draws the refused demand of each policy as SVG.

use plotters::prelude::*;

use crate::Curve;

/// Readers with a color vision deficiency can distinguish this gray, orange and blue.
const COLORS: [RGBColor; 3] =
    [RGBColor(119, 119, 119), RGBColor(213, 94, 0), RGBColor(0, 114, 178)];
const FONT: (&str, u32) = ("sans-serif", 16);
/// The percentage at the top of the plot.
const REFUSED_MAX: f64 = 20.0;

pub fn draw(file: &str, curves: &[(&str, Curve)]) -> anyhow::Result<()> {
    let area = SVGBackend::new(file, (740, 385)).into_drawing_area();
    area.fill(&WHITE)?;
    let mut chart = ChartBuilder::on(&area)
        .caption("Refused demand as a fleet of 6 212 GPUs fills up", ("sans-serif", 20))
        .margin(16)
        .x_label_area_size(45)
        .y_label_area_size(50)
        .build_cartesian_2d(0..100_u32, 0.0..REFUSED_MAX)?;
    chart
        .configure_mesh()
        .max_light_lines(0)
        .label_style(FONT)
        .x_desc("requested, in % of the capacity; a third of the demand names its models")
        .y_desc("refused, in % of the capacity")
        .y_label_formatter(&|refused| format!("{refused:.0}"))
        .draw()?;

    for ((policy, granted), color) in curves.iter().zip(COLORS) {
        let refused = (0..)
            .zip(granted)
            .map(|(requested, granted)| (requested, (f64::from(requested) - granted).max(0.0)));
        let style = color.stroke_width(3);
        chart
            .draw_series(LineSeries::new(refused, style))?
            .label(format!("{policy}: {:.1} % granted", granted[100]))
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 20, y)], style));
    }

    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperLeft)
        .background_style(WHITE)
        .label_font(FONT)
        .draw()?;
    Ok(area.present()?)
}
