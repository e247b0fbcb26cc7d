//! Renders figures as SVG and PNG.

use std::error::Error;
use std::sync::Once;

use plotters::prelude::{BitMapBackend, ChartBuilder, Color, DrawingBackend, IntoDrawingArea, SVGBackend};
use plotters::style::text_anchor::Pos;
use plotters::style::{FontStyle, register_font};

use super::canvas::{Canvas, DrawResult, FONTS, SUPERSAMPLING, TOP_LEFT, stroke, text_style, units};
use super::figure::{Colour, Figure, Panel};

/// The size of a figure in layout units, which are also the unit of font sizes.
const WIDTH: u32 = 960;
const HEIGHT: u32 = 540;

/// The resolution of a PNG, which is 1,920 by 1,080 pixels.
const PIXELS_PER_UNIT: u32 = 2;

/// The font of all figures and of the report, subsetted to the characters that they need.
pub(crate) const REGULAR: &[u8] = include_bytes!("fonts/Inter-Regular.otf");
/// The font of titles.
pub(crate) const SEMI_BOLD: &[u8] = include_bytes!("fonts/Inter-SemiBold.otf");

/// The margin around a figure, in layout units.
const MARGIN: i32 = 24;

#[derive(Debug, thiserror::Error)]
#[error("cannot draw {0:?}: {1}")]
pub struct DrawError(String, String);

impl Figure {
    /// Renders the figure as an SVG document.
    ///
    /// # Errors
    /// If the text cannot be laid out.
    pub fn svg(&self) -> Result<String, DrawError> {
        let mut text = String::new();
        let [width, height] = [WIDTH, HEIGHT].map(|units| units * SUPERSAMPLING);
        let area = SVGBackend::with_string(&mut text, (width, height)).into_drawing_area();
        self.draw(Canvas { area, is_raster: false }).map_err(|error| self.draw_error(&error))?;
        // Scales the image back to layout units, and rounds the line joins.
        let head = format!("<svg width=\"{width}\" height=\"{height}\"");
        let size =
            format!("<svg width=\"{WIDTH}\" height=\"{HEIGHT}\" stroke-linejoin=\"round\" stroke-linecap=\"round\"");
        Ok(text.replacen(&head, &size, 1))
    }

    pub(crate) fn png(&self) -> Result<Vec<u8>, DrawError> {
        let [width, height] = [WIDTH, HEIGHT].map(|units| units * SUPERSAMPLING);
        let mut supersampled = vec![0xff; (width * height * 3) as usize];
        let area = BitMapBackend::with_buffer(&mut supersampled, (width, height)).into_drawing_area();
        self.draw(Canvas { area, is_raster: true }).map_err(|error| self.draw_error(&error))?;
        let (width, pixels) = downscale(&supersampled, width as usize, (SUPERSAMPLING / PIXELS_PER_UNIT) as usize);
        encode_png(width, &pixels).map_err(|error| self.draw_error(&error))
    }

    fn draw_error(&self, error: &dyn Error) -> DrawError {
        DrawError(self.title.clone(), error.to_string())
    }

    fn draw<DB: DrawingBackend>(&self, canvas: Canvas<DB>) -> DrawResult<DB> {
        register_fonts();
        let root = &canvas.area;
        let margin = units(MARGIN);
        root.fill(&Colour::Background.rgb())?;
        root.draw_text(&self.title, &text_style(22, Colour::Text, true, TOP_LEFT), (margin, units(18)))?;
        root.draw_text(&self.subtitle, &text_style(14, Colour::MutedText, false, TOP_LEFT), (margin, units(50)))?;
        let mut top = 76;
        if !self.legend.is_empty() {
            canvas.legend(&self.legend, (margin, units(top)))?;
            top += 26;
        }
        let area = root.margin(units(top), units(10), units(MARGIN - 8), margin);
        let columns = if self.panels.len() <= 3 { self.panels.len().max(1) } else { self.panels.len().div_ceil(2) };
        let rows = self.panels.len().div_ceil(columns).max(1);
        for (area, panel) in area.split_evenly((rows, columns)).into_iter().zip(&self.panels) {
            panel.draw(&Canvas { area, is_raster: canvas.is_raster })?;
        }
        root.present()
    }
}

impl Panel {
    fn draw<DB: DrawingBackend>(&self, canvas: &Canvas<DB>) -> DrawResult<DB> {
        let area = &canvas.area;
        let label = text_style(13, Colour::MutedText, false, Pos::default());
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
            .y_label_offset(canvas.text_offset(13))
            .axis_desc_style(label)
            .x_desc(&*self.x_label)
            .set_all_tick_mark_size(units(4))
            .draw()?;
        let plot = chart.plotting_area();
        let canvas = Canvas { area: plot.strip_coord_spec(), is_raster: canvas.is_raster };
        for shape in &self.shapes {
            canvas.shape(plot, shape, &self.y)?;
        }
        Ok(())
    }
}

fn register_fonts() {
    static REGISTER: Once = Once::new();
    REGISTER.call_once(|| {
        for (style, font) in [(FontStyle::Normal, REGULAR), (FontStyle::Bold, SEMI_BOLD)] {
            let registered = register_font(FONTS, style, font);
            assert!(registered.is_ok(), "the embedded font is valid");
        }
    });
}

/// Scales an RGB image down by averaging, which anti-aliases it. Returns the new width and the pixels.
fn downscale(supersampled: &[u8], width: usize, factor: usize) -> (usize, Vec<u8>) {
    let new_width = width / factor;
    let square = (factor * factor) as u32;
    let mut pixels = Vec::with_capacity(supersampled.len() / (factor * factor));
    for rows in supersampled.chunks_exact(width * 3 * factor) {
        let mut sums = vec![0u32; new_width * 3];
        for row in rows.chunks_exact(width * 3) {
            for (pixel, sums) in row.chunks_exact(3 * factor).zip(sums.as_chunks_mut::<3>().0) {
                for (i, value) in pixel.iter().enumerate() {
                    sums[i % 3] += u32::from(*value);
                }
            }
        }
        pixels.extend(sums.into_iter().map(|sum| (sum / square) as u8));
    }
    (new_width, pixels)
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
        let supersampled = [[0, 0, 0], [200, 100, 40], [0, 0, 0], [200, 100, 40]].concat();
        assert_eq!(downscale(&supersampled, 2, 2), (1, vec![100, 50, 20]));
    }
}
