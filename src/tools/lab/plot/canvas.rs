//! Draws text, the shapes of a panel, and the legend. Sizes are in the layout units of a figure.

use plotters::coord::Shift;
use plotters::coord::cartesian::Cartesian2d;
use plotters::element::{Circle, PathElement, Polygon, Rectangle};
use plotters::prelude::{Color, DrawingArea, DrawingAreaErrorKind, DrawingBackend, IntoFont, ShapeStyle, TextStyle};
use plotters::style::FontStyle;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::axis::Axis;
use super::figure::{Colour, LegendEntry, Shape};

/// Backend coordinates per layout unit. The backend supports only integer coordinates.
pub(super) const SUPERSAMPLING: u32 = 4;

/// Text is measured with the first font. Browsers that lack it fall back to the others.
pub(super) const FONTS: &str = "Inter, system-ui, sans-serif";

/// A line with more points than this gets only about [`SYMBOLS_PER_LINE`] symbols.
const MAX_POINTS_WITH_SYMBOLS: usize = 24;
const SYMBOLS_PER_LINE: usize = 6;

/// Height of a row of labels at the top of a panel.
const ROW_HEIGHT: i32 = 18;

pub(super) const TOP_LEFT: Pos = Pos { h_pos: HPos::Left, v_pos: VPos::Top };

pub(super) type DrawResult<DB> = Result<(), DrawingAreaErrorKind<<DB as DrawingBackend>::ErrorType>>;

/// Draws shapes on a drawing area.
pub(super) struct Canvas<DB: DrawingBackend> {
    pub(super) area: DrawingArea<DB, Shift>,
    /// Whether the output is a bitmap, in which line joins have to be drawn separately.
    pub(super) is_raster: bool,
}

pub(super) fn units(units: i32) -> i32 {
    units * SUPERSAMPLING as i32
}

pub(super) fn stroke(units: f64) -> u32 {
    (units * f64::from(SUPERSAMPLING)).round() as u32
}

/// Creates a text style. plotters expects the height of a line, which is 1.24 times the size of the font.
pub(super) fn text_style(size: u32, colour: Colour, is_bold: bool, pos: Pos) -> TextStyle<'static> {
    let style = if is_bold { FontStyle::Bold } else { FontStyle::Normal };
    let font = (FONTS, f64::from(size * SUPERSAMPLING) * 1.24, style).into_font();
    font.color(&colour.rgb()).pos(pos)
}

impl<DB: DrawingBackend> Canvas<DB> {
    /// Returns how far text of this size must be moved down to be vertically centred.
    pub(super) fn text_offset(&self, size: i32) -> i32 {
        units(size) * if self.is_raster { 24 } else { 9 } / 100
    }

    /// Draws a shape in a plot. The canvas must cover the drawing area of that plot.
    pub(super) fn shape(
        &self,
        plot: &DrawingArea<DB, Cartesian2d<Axis, Axis>>,
        shape: &Shape,
        y: &Axis,
    ) -> DrawResult<DB> {
        let base = plot.get_base_pixel();
        let to_pixel = |point: (f64, f64)| {
            let (x, y) = plot.map_coordinate(&point);
            (x - base.0, y - base.1)
        };
        let top = to_pixel((0.0, y.to)).1;
        let bottom = to_pixel((0.0, y.from)).1;
        let x_pixel = |x: f64| to_pixel((x, y.to)).0;
        match shape {
            Shape::Line { points, series } => {
                let pixels: Vec<(i32, i32)> = points.iter().map(|point| to_pixel(*point)).collect();
                self.line(&pixels, *series)?;
                // Each series puts its symbols at different points, so that those of several lines do not overlap.
                let stride = if pixels.len() <= MAX_POINTS_WITH_SYMBOLS { 1 } else { pixels.len() / SYMBOLS_PER_LINE };
                for point in pixels.into_iter().skip(stride * (1 + series % 4) / 4 % stride).step_by(stride) {
                    self.symbol(point, *series)?;
                }
            }
            Shape::Points { points, series } => {
                for point in points {
                    self.symbol(to_pixel(*point), *series)?;
                }
            }
            Shape::ErrorBar { x, low, high, series } => {
                let ends = [to_pixel((*x, *low)), to_pixel((*x, *high))];
                let colour = Colour::for_series(*series);
                self.segment(ends, colour, 1.25)?;
                for (x, y) in ends {
                    self.segment([(x - units(4), y), (x + units(4), y)], colour, 1.25)?;
                }
            }
            Shape::Scatter { points } => {
                let style = Colour::Axis.rgb().mix(0.35).filled();
                for point in points {
                    self.area.draw(&Circle::new(to_pixel(*point), stroke(1.5), style))?;
                }
            }
            Shape::Failures { times } => {
                for time in times {
                    self.cross((x_pixel(*time), top + units(6)))?;
                }
            }
            Shape::Bar { between: (from, to), height } => {
                let (left, top) = to_pixel((*from, *height));
                self.rectangle([(left + units(1) / 2, top), (x_pixel(*to), bottom)], Colour::for_series(0), 1.0)?;
            }
            Shape::Box { y, quantiles } => {
                let row = 2 * (to_pixel((0.0, *y)).1 - to_pixel((0.0, y - 0.5)).1).abs().max(units(4));
                self.box_plot(quantiles.map(|value| to_pixel((value, *y))), (row * 3 / 10).min(units(16)))?;
            }
            Shape::Span { between: (from, to), label, row } => {
                let left = x_pixel(*from);
                let right = x_pixel(*to).max(left + units(2));
                self.rectangle([(left, top), (right, bottom)], Colour::Red, 0.08)?;
                self.label((left + units(4), top + units(14 + ROW_HEIGHT * *row as i32)), label, Colour::Red)?;
            }
            Shape::Marker { x, label, row } => {
                let x = x_pixel(*x);
                self.segment([(x, top), (x, bottom)], Colour::Text, 1.25)?;
                self.label((x + units(5), top + units(5 + ROW_HEIGHT * *row as i32)), label, Colour::Text)?;
            }
        }
        Ok(())
    }

    fn segment(&self, ends: [(i32, i32); 2], colour: Colour, width: f64) -> DrawResult<DB> {
        self.area.draw(&PathElement::new(ends, colour.rgb().stroke_width(stroke(width))))
    }

    fn rectangle(&self, corners: [(i32, i32); 2], colour: Colour, opacity: f64) -> DrawResult<DB> {
        self.area.draw(&Rectangle::new(corners, colour.rgb().mix(opacity).filled()))
    }

    fn label(&self, point: (i32, i32), label: &str, colour: Colour) -> DrawResult<DB> {
        self.area.draw_text(label, &text_style(13, colour, true, TOP_LEFT), point)
    }

    /// Draws a thick line. In a bitmap, plotters would draw spikes at sharp corners, so each segment is drawn
    /// separately.
    fn line(&self, points: &[(i32, i32)], series: usize) -> DrawResult<DB> {
        let colour = Colour::for_series(series).rgb();
        let width = stroke(2.25);
        if !self.is_raster {
            return self.area.draw(&PathElement::new(points, colour.stroke_width(width)));
        }
        for pair in points.windows(2) {
            self.area.draw(&PathElement::new(pair, colour.stroke_width(width)))?;
            self.area.draw(&Circle::new(pair[1], width / 2, colour.filled()))?;
        }
        Ok(())
    }

    /// Draws the symbol of a series (circle, square, triangle, diamond or ring), so that series can be told apart
    /// without colour.
    fn symbol(&self, (x, y): (i32, i32), series: usize) -> DrawResult<DB> {
        let size = stroke(4.5) as i32;
        let style = Colour::for_series(series).rgb().filled();
        let circle = |size: i32, style: ShapeStyle| self.area.draw(&Circle::new((x, y), size, style));
        let polygon = |corners: &[(i32, i32)]| {
            let corner = |(dx, dy): &(i32, i32)| (x + size * dx / 8, y + size * dy / 8);
            self.area.draw(&Polygon::new(corners.iter().map(corner).collect::<Vec<_>>(), style))
        };
        match series % 5 {
            0 => circle(size, style),
            1 => polygon(&[(-7, -7), (7, -7), (7, 7), (-7, 7)]),
            2 => polygon(&[(0, -10), (9, 7), (-9, 7)]),
            3 => polygon(&[(0, -11), (11, 0), (0, 11), (-11, 0)]),
            _ => circle(size, style).and_then(|()| circle(size / 2, Colour::Background.rgb().filled())),
        }
    }

    fn cross(&self, (x, y): (i32, i32)) -> DrawResult<DB> {
        let arm = stroke(3.5) as i32;
        self.segment([(x - arm, y - arm), (x + arm, y + arm)], Colour::Red, 1.75)?;
        self.segment([(x - arm, y + arm), (x + arm, y - arm)], Colour::Red, 1.75)
    }

    /// Draws a box plot, with whiskers at the 1st and 99th percentiles.
    fn box_plot(&self, [low, first, median, third, high]: [(i32, i32); 5], half: i32) -> DrawResult<DB> {
        let y = median.1;
        let colour = Colour::for_series(0);
        self.segment([low, high], colour, 1.25)?;
        for (x, _) in [low, high] {
            self.segment([(x, y - half / 2), (x, y + half / 2)], colour, 1.25)?;
        }
        let corners = [(first.0, y - half), (third.0.max(first.0 + 1), y + half)];
        self.rectangle(corners, Colour::Background, 1.0)?;
        self.rectangle(corners, colour, 0.3)?;
        self.segment([(median.0, y - half), (median.0, y + half)], colour, 3.0)
    }

    pub(super) fn legend(&self, entries: &[LegendEntry], (left, top): (i32, i32)) -> DrawResult<DB> {
        let mut x = left;
        let y = top + units(8);
        let style = text_style(14, Colour::Text, false, Pos::new(HPos::Left, VPos::Center));
        for LegendEntry { label, series } in entries {
            match series {
                Some(series) => {
                    self.line(&[(x, y), (x + units(16), y)], *series)?;
                    self.symbol((x + units(8), y), *series)?;
                }
                None => self.cross((x + units(8), y))?,
            }
            self.area.draw_text(label, &style, (x + units(22), y + self.text_offset(14)))?;
            x += self.area.estimate_text_size(label, &style)?.0 as i32 + units(42);
        }
        Ok(())
    }
}
