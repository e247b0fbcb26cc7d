//! Converts pictures to SVG and PNG.

use std::error::Error;
use std::sync::OnceLock;

use plotters::prelude::{BitMapBackend, ChartBuilder, Color, DrawingBackend, IntoDrawingArea, SVGBackend};
use plotters::style::text_anchor::Pos;
use plotters::style::{FontStyle, register_font};

use super::marks::{Drawn, FINE, FONTS, Pen, TOP_LEFT, stroke, text, units};
use super::picture::{Colour, Panel, Picture};

/// The size of a picture in units. The size of text has the same unit.
const WIDTH: u32 = 960;
const HEIGHT: u32 = 540;

/// A PNG has two pixels for each unit: 1,920 by 1,080.
const PIXELS: u32 = 2;

/// The font of all pictures and of the report. It only has the characters that they need.
pub(crate) const REGULAR: &[u8] = include_bytes!("fonts/Inter-Regular.otf");
/// The font of titles.
pub(crate) const SEMI_BOLD: &[u8] = include_bytes!("fonts/Inter-SemiBold.otf");

/// Margin around a picture, in units.
const MARGIN: i32 = 24;

#[derive(Debug, thiserror::Error)]
#[error("cannot draw {0:?}: {1}")]
pub struct DrawError(String, String);

impl Picture {
    pub(crate) fn svg(&self) -> Result<String, DrawError> {
        let mut text = String::new();
        let (width, height) = (WIDTH * FINE, HEIGHT * FINE);
        let canvas = SVGBackend::with_string(&mut text, (width, height)).into_drawing_area();
        self.draw(Pen { canvas, is_raster: false }).map_err(|error| self.failed(&error))?;
        // Restores the size in units, and makes the joints of lines round.
        let head = format!("<svg width=\"{width}\" height=\"{height}\"");
        let size =
            format!("<svg width=\"{WIDTH}\" height=\"{HEIGHT}\" stroke-linejoin=\"round\" stroke-linecap=\"round\"");
        Ok(text.replacen(&head, &size, 1))
    }

    pub(crate) fn png(&self) -> Result<Vec<u8>, DrawError> {
        let (width, height) = (WIDTH * FINE, HEIGHT * FINE);
        let mut fine = vec![0xff; (width * height * 3) as usize];
        let canvas = BitMapBackend::with_buffer(&mut fine, (width, height)).into_drawing_area();
        self.draw(Pen { canvas, is_raster: true }).map_err(|error| self.failed(&error))?;
        let (width, pixels) = smaller(&fine, width as usize, (FINE / PIXELS) as usize);
        encode(width, &pixels).map_err(|error| self.failed(&error))
    }

    fn failed(&self, error: &dyn Error) -> DrawError {
        DrawError(self.title.clone(), error.to_string())
    }

    fn draw<DB: DrawingBackend>(&self, pen: Pen<DB>) -> Drawn<DB> {
        register_fonts();
        let (root, margin) = (&pen.canvas, units(MARGIN));
        root.fill(&Colour::Ground.rgb())?;
        root.draw_text(&self.title, &text(22, Colour::Ink, true, TOP_LEFT), (margin, units(18)))?;
        root.draw_text(&self.subtitle, &text(14, Colour::Soft, false, TOP_LEFT), (margin, units(50)))?;
        let mut below = 76;
        if !self.legend.is_empty() {
            pen.legend(&self.legend, (margin, units(below)))?;
            below += 26;
        }
        let area = root.margin(units(below), units(10), units(MARGIN - 8), margin);
        let columns = if self.panels.len() <= 3 { self.panels.len().max(1) } else { self.panels.len().div_ceil(2) };
        let rows = self.panels.len().div_ceil(columns).max(1);
        for (canvas, panel) in area.split_evenly((rows, columns)).into_iter().zip(&self.panels) {
            panel.draw(&Pen { canvas, is_raster: pen.is_raster })?;
        }
        root.present()
    }
}

impl Panel {
    fn draw<DB: DrawingBackend>(&self, pen: &Pen<DB>) -> Drawn<DB> {
        let (area, label) = (&pen.canvas, text(13, Colour::Soft, false, Pos::default()));
        let mut widest = 0;
        for tick in self.y.labels() {
            widest = widest.max(area.estimate_text_size(tick, &label)?.0);
        }
        let title_height = if self.title.is_empty() { 6 } else { 28 };
        if !self.title.is_empty() {
            let style = text(14, Colour::Ink, true, TOP_LEFT);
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
            .axis_style(Colour::Faint.rgb().stroke_width(stroke(1.0)))
            .x_label_style(label.clone())
            .y_label_style(label.clone())
            .y_label_offset(pen.drop(13))
            .axis_desc_style(label)
            .x_desc(&*self.x_label)
            .set_all_tick_mark_size(units(4))
            .draw()?;
        let plot = chart.plotting_area();
        let pen = Pen { canvas: plot.strip_coord_spec(), is_raster: pen.is_raster };
        self.marks.iter().try_for_each(|mark| pen.mark(plot, mark, &self.y))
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
fn smaller(fine: &[u8], width: usize, factor: usize) -> (usize, Vec<u8>) {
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

fn encode(width: usize, pixels: &[u8]) -> Result<Vec<u8>, png::EncodingError> {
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
    use crate::plot::{Axis, Mark};

    fn picture() -> Picture {
        let points = vec![(1.0, 1.0), (2.0, 3.0)];
        let line = Mark::Line { points, series: 0 };
        let panel = Panel {
            title: String::new(),
            x: Axis::linear([1.0, 2.0].into_iter()),
            x_label: "x".to_owned(),
            y: Axis::linear([3.0].into_iter()),
            marks: vec![line],
        };
        Picture { title: "A & B".to_owned(), subtitle: String::new(), legend: vec![], panels: vec![panel] }
    }

    #[test]
    fn a_picture_becomes_an_svg_and_a_png_of_the_same_shape() {
        let svg = picture().svg().unwrap();
        assert!(svg.starts_with("<svg width=\"960\" height=\"540\"") && svg.contains("A &amp; B"), "{svg}");
        let png = picture().png().unwrap();
        assert_eq!(png[..8], *b"\x89PNG\r\n\x1a\n");
        assert_eq!(png[16..24], [1_920u32.to_be_bytes(), 1_080u32.to_be_bytes()].concat());
    }

    #[test]
    fn a_square_of_pixels_becomes_its_mean() {
        let fine = [[0, 0, 0], [200, 100, 40], [0, 0, 0], [200, 100, 40]].concat();
        assert_eq!(smaller(&fine, 2, 2), (1, vec![100, 50, 20]));
    }
}
