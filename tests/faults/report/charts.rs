//! Draws charts as SVG. All charts of one [`Timeline`] have the same time axis, shaded faults and
//! marked violations.

use std::fmt::Write as _;
use std::ops::Range;

use itertools::Itertools as _;
use minijinja::HtmlEscape;
use plotters::coord::Shift;
use plotters::coord::ranged1d::ValueFormatter;
use plotters::coord::types::RangedCoordf64;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

pub const VIOLATION: RGBColor = RGBColor(214, 20, 40);
const SHADE: RGBAColor = RGBAColor(90, 90, 90, 0.11);
const GRID: RGBColor = RGBColor(232, 232, 232);
const FONT: (&str, u32) = ("sans-serif", 14);

// Sizes in pixels.
const WIDTH: u32 = 1200;
const LABELS_WIDTH: u32 = 115;
const AXIS_HEIGHT: u32 = 20;
const MARGIN: u32 = 6;
const LANE_HEIGHT: u32 = 15;
const CHARACTER_WIDTH: usize = 6;

const LATENCIES_MS: Range<f64> = 0.1..20_000.0;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Chart<'a, 'b, Y> = ChartContext<'a, SVGBackend<'b>, Cartesian2d<RangedCoordf64, Y>>;

/// All times are seconds since the start of the run.
pub struct Timeline {
    pub time: Range<f64>,
    pub faults: Vec<Range<f64>>,
    pub violations: Vec<f64>,
}

/// Values over time.
pub struct Series {
    pub color: RGBColor,
    pub points: Vec<(f64, f64)>,
}

/// A time span in a named lane. Its text is a tooltip, and also a label if it fits.
pub struct Bar {
    pub lane: String,
    pub time: Range<f64>,
    pub color: RGBColor,
    pub text: String,
}

impl Timeline {
    /// Draws milliseconds as dots on a logarithmic axis.
    pub fn latencies(&self, series: &[Series]) -> anyhow::Result<String> {
        svg(190, |area| {
            let mut chart =
                builder(area).build_cartesian_2d(self.time.clone(), LATENCIES_MS.log_scale())?;
            self.draw_background(&mut chart, 6, " ms")?;
            for Series { color, points } in series {
                let visible = points.iter().map(|(at, ms)| (*at, ms.max(LATENCIES_MS.start)));
                // Dots that cover each other would only enlarge the file.
                let pixels = visible.map(|point| chart.backend_coord(&point));
                for pixel in pixels.unique_by(|(x, y)| (x / 2, y / 2)) {
                    area.draw(&Circle::new(pixel, 2, color.mix(0.6).filled()))?;
                }
            }
            Ok(())
        })
    }

    /// Draws requests per second as lines.
    pub fn rates(&self, series: &[Series]) -> anyhow::Result<String> {
        let rates = series.iter().flat_map(|series| &series.points).map(|(_, rate)| *rate);
        let rates = 0.0..rates.fold(10.0, f64::max) * 1.05;
        svg(130, |area| {
            let mut chart = builder(area).build_cartesian_2d(self.time.clone(), rates)?;
            self.draw_background(&mut chart, 5, " /s")?;
            let line = |series: &Series| {
                PathElement::new(series.points.clone(), series.color.stroke_width(2))
            };
            chart.draw_series(series.iter().rev().map(line))?;
            Ok(())
        })
    }

    /// Draws the lanes in the order of their first bars.
    pub fn lanes(&self, bars: &[Bar]) -> anyhow::Result<String> {
        let lanes = bars.iter().map(|bar| bar.lane.as_str()).unique().collect_vec();
        let count = lanes.len().max(1) as u32;
        let mut elements = String::new();
        let chart = svg(count * LANE_HEIGHT + AXIS_HEIGHT + 2 * MARGIN, |area| {
            let rows = 0.0..f64::from(count);
            let mut chart = builder(area).build_cartesian_2d(self.time.clone(), rows.clone())?;
            self.draw_background(&mut chart, 0, "")?;
            let style = TextStyle::from(FONT).pos(Pos::new(HPos::Right, VPos::Center));
            for (row, lane) in lanes.iter().enumerate() {
                let middle = rows.end - row as f64 - 0.5;
                let pixel = |at: f64| {
                    chart.backend_coord(&(at.clamp(self.time.start, self.time.end), middle))
                };
                let (left, y) = pixel(self.time.start);
                area.draw_text(lane, &style, (left - MARGIN as i32, y))?;
                for bar in bars.iter().filter(|bar| bar.lane == *lane) {
                    write_bar(
                        &mut elements,
                        bar,
                        pixel(bar.time.start).0..pixel(bar.time.end).0,
                        y,
                    )?;
                }
            }
            Ok(())
        })?;
        Ok(chart.replace("</svg>", &format!("{elements}</svg>")))
    }

    /// Draws the axes, the faults and the violations.
    fn draw_background<Y: Ranged<ValueType = f64> + ValueFormatter<f64>>(
        &self,
        chart: &mut Chart<Y>,
        y_labels: usize,
        unit: &str,
    ) -> anyhow::Result<()> {
        let rounded = |value: &f64| (value * 1e4).round() / 1e4;
        chart
            .configure_mesh()
            .max_light_lines(0)
            .bold_line_style(GRID)
            .axis_style(BLACK.mix(0.4))
            .label_style(FONT)
            .x_labels(16)
            .x_label_formatter(&|at| format!("{} s", rounded(at)))
            .y_labels(y_labels)
            .y_label_formatter(&|value| format!("{}{unit}", rounded(value)))
            .draw()?;
        let Range { start: bottom, end: top } = chart.y_range();
        let shade = |time: &Range<f64>| {
            Rectangle::new([(time.start, top), (time.end, bottom)], SHADE.filled())
        };
        chart.draw_series(self.faults.iter().map(shade))?;
        let mark = |at: &f64| PathElement::new([(*at, top), (*at, bottom)], VIOLATION);
        chart.draw_series(self.violations.iter().map(mark))?;
        Ok(())
    }
}

fn svg(height: u32, draw: impl FnOnce(&Area) -> anyhow::Result<()>) -> anyhow::Result<String> {
    let mut svg = String::new();
    let area = SVGBackend::with_string(&mut svg, (WIDTH, height)).into_drawing_area();
    draw(&area)?;
    area.present()?;
    drop(area);
    Ok(svg)
}

fn builder<'a, 'b>(area: &'a Area<'b>) -> ChartBuilder<'a, 'static, SVGBackend<'b>> {
    let mut builder = ChartBuilder::on(area);
    builder.margin(MARGIN).margin_right(4 * MARGIN);
    builder.x_label_area_size(AXIS_HEIGHT).y_label_area_size(LABELS_WIDTH);
    builder
}

/// Writes a bar as SVG, because the rectangles of plotters cannot have a tooltip. A violation also
/// gets a ring.
fn write_bar(out: &mut String, bar: &Bar, x: Range<i32>, y: i32) -> std::fmt::Result {
    let (left, width, height) = (x.start, x.len().max(2), LANE_HEIGHT as i32 - 3);
    let (top, fill, text) = (y - height / 2, css(bar.color), HtmlEscape(&bar.text));
    write!(out, r#"<rect x="{left}" y="{top}" width="{width}" height="{height}" fill="{fill}">"#)?;
    writeln!(out, "<title>{text}</title></rect>")?;
    if bar.color == VIOLATION {
        writeln!(out, r#"<circle class="ring" cx="{}" cy="{y}" r="11"/>"#, x.end)?;
    } else if (bar.text.len() + 1) * CHARACTER_WIDTH <= width {
        writeln!(out, r#"<text class="label" x="{left}" dx="3" y="{y}">{text}</text>"#)?;
    }
    Ok(())
}

pub fn css(RGBColor(red, green, blue): RGBColor) -> String {
    format!("#{red:02x}{green:02x}{blue:02x}")
}
