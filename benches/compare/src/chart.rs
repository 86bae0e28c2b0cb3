//! Draws the charts of `docs/performance.md`: a bar for each ratio, with a mark at its bound.
//!
//! A chart has a background of its own, so it is readable on any page, and turns dark for readers who prefer that.

use std::fs;

use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::targets::Row;
use crate::{Failure, Options, contender};

const PAPER: RGBColor = RGBColor(0xff, 0xff, 0xff);
const INK: RGBColor = RGBColor(0x1f, 0x23, 0x28);
const GRID: RGBColor = RGBColor(0xd1, 0xd9, 0xe0);
/// The colours of bars suit both backgrounds, and differ for the colour-blind, too.
const WITHIN: RGBColor = RGBColor(0x2f, 0x81, 0xd6);
const OVER: RGBColor = RGBColor(0xd9, 0x73, 0x0d);

/// Replaces [`PAPER`], [`INK`] and [`GRID`].
const DARK: &str = r##"<style>@media (prefers-color-scheme: dark) {
[fill="#FFFFFF"] { fill: #0D1117 } [fill="#1F2328"] { fill: #E6EDF3 }
[stroke="#1F2328"] { stroke: #E6EDF3 } [stroke="#D1D9E0"] { stroke: #3D444D }
}</style>"##;

/// Sizes in pixels.
const WIDTH: u32 = 860;
const NAMES: u32 = 420;
const HEAD: u32 = 76;
const ROW: u32 = 24;
const AXIS: u32 = 32;

/// Writes `name`.svg, if charts are wanted.
pub fn save(name: &str, title: &str, rows: &[Row], options: &Options) -> Result<(), Failure> {
    let Some(dir) = options.charts.as_ref().filter(|_| !rows.is_empty()) else { return Ok(()) };
    let path = dir.join(name).with_extension("svg");
    let svg = draw(title, &contender::versions(options), rows)?;
    let written = fs::create_dir_all(dir).and_then(|()| fs::write(&path, svg));
    Ok(written.map_err(|error| format!("cannot write {}: {error}", path.display()))?)
}

fn draw(title: &str, versions: &str, rows: &[Row]) -> Result<String, Failure> {
    let mut svg = String::new();
    let height = HEAD + ROW * rows.len() as u32 + AXIS;
    let page = SVGBackend::with_string(&mut svg, (WIDTH, height)).into_drawing_area();
    let font =
        |size: u32, side| ("sans-serif", size).into_font().color(&INK).pos(Pos::new(side, VPos::Center));
    page.fill(&PAPER)?;
    page.draw_text(title, &font(20, HPos::Left), (16, 20))?;
    page.draw_text(versions, &font(15, HPos::Left), (16, 42))?;
    let legend = "Shorter is better. A stroke marks the bound; a bar that exceeds it is orange.";
    page.draw_text(legend, &font(15, HPos::Left), (16, 60))?;

    let end = |row: &Row| row.figure.max(row.bound.unwrap_or(0.0));
    let (right, top) = (1.1 * rows.iter().map(end).fold(1.0, f64::max), rows.len() as f64);
    let mut chart = ChartBuilder::on(&page)
        .margin_top(HEAD)
        .margin_left(NAMES)
        .margin_right(24)
        .x_label_area_size(AXIS)
        .build_cartesian_2d(0.0..right, 0.0..top)?;
    chart
        .configure_mesh()
        .disable_y_mesh()
        .x_labels(8)
        .max_light_lines(0)
        .bold_line_style(GRID)
        .axis_style(GRID)
        .label_style(("sans-serif", 15).into_font().color(&INK))
        .draw()?;
    for (at, row) in rows.iter().enumerate() {
        let point = |x| chart.backend_coord(&(x, top - at as f64 - 0.5));
        let (left, y) = point(0.0);
        let colour = if row.is_within_bound() { WITHIN } else { OVER };
        page.draw(&Rectangle::new([(left, y - 7), (point(row.figure).0, y + 7)], colour.filled()))?;
        if let Some((x, _)) = row.bound.map(point) {
            page.draw(&PathElement::new([(x, y - 10), (x, y + 10)], INK.stroke_width(2)))?;
        }
        page.draw_text(&row.name, &font(15, HPos::Right), (left - 8, y))?;
        page.draw_text(&format!("{:.2}", row.figure), &font(15, HPos::Left), (point(end(row)).0 + 6, y))?;
    }
    page.present()?;
    drop(chart);
    drop(page);
    Ok(svg.replace("</svg>", &format!("{DARK}\n</svg>")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chart_has_every_row_and_dark_colours_for_all_light_ones() {
        let row =
            |name: &str, figure| Row { name: name.into(), figure, bound: Some(1.0), detail: String::new() };
        let svg = draw("title", "versions", &[row("a < b", 0.5), row("other", 2.25)]).expect("a chart");
        let (drawing, _) = svg.split_once(DARK).expect("a style");
        for text in ["a &lt; b", "0.50", "other", "2.25", "#2F81D6", "#D9730D"] {
            assert!(drawing.contains(text), "{text}: {svg}");
        }
        for selector in DARK.split(['[', ']']).skip(1).step_by(2) {
            assert!(drawing.contains(selector), "{selector}: {svg}");
        }
    }
}
