//! Converts pictures to SVG and PNG.

use std::error::Error;
use std::sync::OnceLock;

use plotters::prelude::{BitMapBackend, ChartBuilder, Color, DrawingBackend, IntoDrawingArea, SVGBackend};
use plotters::style::text_anchor::Pos;
use plotters::style::{FontStyle, register_font};

use super::canvas::{Canvas, DrawResult, FONTS, SUPERSAMPLING, TOP_LEFT, stroke, text_style, units};
use super::figure::{Colour, Figure, Panel};

/// The size of a picture in units. The size of text has the same unit.
const WIDTH: u32 = 960;
const HEIGHT: u32 = 540;

/// A PNG has two pixels for each unit: 1,920 by 1,080.
const PIXELS_PER_UNIT: u32 = 2;

/// The font of all pictures and of the report. It only has the characters that they need.
pub(crate) const REGULAR: &[u8] = include_bytes!("fonts/Inter-Regular.otf");
/// The font of titles.
pub(crate) const SEMI_BOLD: &[u8] = include_bytes!("fonts/Inter-SemiBold.otf");

/// Margin around a picture, in units.
const MARGIN: i32 = 24;

#[derive(Debug, thiserror::Error)]
#[error("cannot draw {0:?}: {1}")]
pub struct DrawError(String, String);

impl Figure {
    pub(crate) fn svg(&self) -> Result<String, DrawError> {
        let mut text = String::new();
        let (width, height) = (WIDTH * SUPERSAMPLING, HEIGHT * SUPERSAMPLING);
        let canvas = SVGBackend::with_string(&mut text, (width, height)).into_drawing_area();
        self.draw(Canvas { area: canvas, is_raster: false }).map_err(|error| self.draw_error(&error))?;
        // Restores the size in units, and makes the joints of lines round.
        let head = format!("<svg width=\"{width}\" height=\"{height}\"");
        let size =
            format!("<svg width=\"{WIDTH}\" height=\"{HEIGHT}\" stroke-linejoin=\"round\" stroke-linecap=\"round\"");
        Ok(text.replacen(&head, &size, 1))
    }

    pub(crate) fn png(&self) -> Result<Vec<u8>, DrawError> {
        let (width, height) = (WIDTH * SUPERSAMPLING, HEIGHT * SUPERSAMPLING);
        let mut fine = vec![0xff; (width * height * 3) as usize];
        let canvas = BitMapBackend::with_buffer(&mut fine, (width, height)).into_drawing_area();
        self.draw(Canvas { area: canvas, is_raster: true }).map_err(|error| self.draw_error(&error))?;
        let (width, pixels) = downscale(&fine, width as usize, (SUPERSAMPLING / PIXELS_PER_UNIT) as usize);
        encode_png(width, &pixels).map_err(|error| self.draw_error(&error))
    }

    fn draw_error(&self, error: &dyn Error) -> DrawError {
        DrawError(self.title.clone(), error.to_string())
    }

    fn draw<DB: DrawingBackend>(&self, pen: Canvas<DB>) -> DrawResult<DB> {
        register_fonts();
        let (root, margin) = (&pen.area, units(MARGIN));
        root.fill(&Colour::Background.rgb())?;
        root.draw_text(&self.title, &text_style(22, Colour::Text, true, TOP_LEFT), (margin, units(18)))?;
        root.draw_text(&self.subtitle, &text_style(14, Colour::MutedText, false, TOP_LEFT), (margin, units(50)))?;
        let mut below = 76;
        if !self.legend.is_empty() {
            pen.legend(&self.legend, (margin, units(below)))?;
            below += 26;
        }
        let area = root.margin(units(below), units(10), units(MARGIN - 8), margin);
        let columns = if self.panels.len() <= 3 { self.panels.len().max(1) } else { self.panels.len().div_ceil(2) };
        let rows = self.panels.len().div_ceil(columns).max(1);
        for (canvas, panel) in area.split_evenly((rows, columns)).into_iter().zip(&self.panels) {
            panel.draw(&Canvas { area: canvas, is_raster: pen.is_raster })?;
        }
        root.present()
    }
}

impl Panel {
    fn draw<DB: DrawingBackend>(&self, pen: &Canvas<DB>) -> DrawResult<DB> {
        let (area, label) = (&pen.area, text_style(13, Colour::MutedText, false, Pos::default()));
        let mut widest = 0;
        for tick in self.y.labels() {
            widest = widest.max(area.estimate_text_size(tick, &label)?.0);
        }
        let title_height = if self.title.is_empty() { 6 } else { 28 };
        if !self.title.is_empty() {
            let style = text_style(14, Colour::Text, true, TOP_LEFT);
            area.draw_text(&self.title, &style, (widest as i32 + units(14), units(4)))?;
        }
        let mut chart = ChartBuilder::on(area)
            .margin_top(units(title_height))
            .margin_right(units(14))
            .x_label_area_size(units(44))
            .y_label_area_size(widest as i32 + units(14))
            .build_cartesian_2d(self.x.clone(), self.y.clone())?;
        chart
            .configure_mesh()
            .disable_x_mesh()
            .light_line_style(Colour::Grid.rgb().stroke_width(stroke(1.0)))
            .bold_line_style(Colour::Grid.rgb().stroke_width(stroke(1.0)))
            .axis_style(Colour::Axis.rgb().stroke_width(stroke(1.0)))
            .x_label_style(label.clone())
            .y_label_style(label.clone())
            .y_label_offset(pen.text_offset(13))
            .axis_desc_style(label)
            .x_desc(&*self.x_label)
            .set_all_tick_mark_size(units(4))
            .draw()?;
        let plot = chart.plotting_area();
        let pen = Canvas { area: plot.strip_coord_spec(), is_raster: pen.is_raster };
        self.shapes.iter().try_for_each(|mark| pen.shape(plot, mark, &self.y))
    }
}

fn register_fonts() {
    static REGISTERED: OnceLock<()> = OnceLock::new();
    REGISTERED.get_or_init(|| {
        for (style, font) in [(FontStyle::Normal, REGULAR), (FontStyle::Bold, SEMI_BOLD)] {
            let registered = register_font(FONTS, style, font);
            assert!(registered.is_ok(), "the font is part of the program");
        }
    });
}

/// Scales an image down, which makes its edges smooth. Returns the new width, too.
fn downscale(fine: &[u8], width: usize, factor: usize) -> (usize, Vec<u8>) {
    let (small, square) = (width / factor, (factor * factor) as u32);
    let mut pixels = Vec::with_capacity(fine.len() / (factor * factor));
    for rows in fine.chunks_exact(width * 3 * factor) {
        let mut sums = vec![0u32; small * 3];
        for row in rows.chunks_exact(width * 3) {
            for (pixel, sums) in row.chunks_exact(3 * factor).zip(sums.chunks_exact_mut(3)) {
                pixel.iter().enumerate().for_each(|(at, value)| sums[at % 3] += u32::from(*value));
            }
        }
        pixels.extend(sums.into_iter().map(|sum| (sum / square) as u8));
    }
    (small, pixels)
}

fn encode_png(width: usize, pixels: &[u8]) -> Result<Vec<u8>, png::EncodingError> {
    let mut file = vec![];
    let height = pixels.len() / 3 / width;
    let mut encoder = png::Encoder::new(&mut file, width as u32, height as u32);
    encoder.set_color(png::ColorType::Rgb);
    encoder.set_compression(png::Compression::High);
    encoder.write_header()?.write_image_data(pixels)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plot::{Axis, Shape};

    fn figure() -> Figure {
        let points = vec![(1.0, 1.0), (2.0, 3.0)];
        let line = Shape::Line { points, series: 0 };
        let panel = Panel {
            title: String::new(),
            x: Axis::linear([1.0, 2.0].into_iter()),
            x_label: "x".to_owned(),
            y: Axis::linear([3.0].into_iter()),
            shapes: vec![line],
        };
        Figure { title: "A & B".to_owned(), subtitle: String::new(), legend: vec![], panels: vec![panel] }
    }

    #[test]
    fn figure_renders_to_svg_and_png() {
        let svg = figure().svg().unwrap();
        assert!(svg.starts_with("<svg width=\"960\" height=\"540\"") && svg.contains("A &amp; B"), "{svg}");
        let png = figure().png().unwrap();
        assert_eq!(png[..8], *b"\x89PNG\r\n\x1a\n");
        assert_eq!(png[16..24], [1_920u32.to_be_bytes(), 1_080u32.to_be_bytes()].concat());
    }

    #[test]
    fn downscaling_averages_pixels() {
        let fine = [[0, 0, 0], [200, 100, 40], [0, 0, 0], [200, 100, 40]].concat();
        assert_eq!(downscale(&fine, 2, 2), (1, vec![100, 50, 20]));
    }
}
