//! Draws texts, the marks of a panel, and the legend. Sizes are in units of a picture.

use plotters::coord::Shift;
use plotters::coord::cartesian::Cartesian2d;
use plotters::element::{Circle, PathElement, Polygon, Rectangle};
use plotters::prelude::{Color, DrawingArea, DrawingAreaErrorKind, DrawingBackend, IntoFont, ShapeStyle, TextStyle};
use plotters::style::FontStyle;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::axis::Axis;
use super::figure::{Colour, LegendEntry, Shape};

/// Steps in each unit. Positions are whole numbers of steps.
pub(super) const SUPERSAMPLING: u32 = 4;

/// The text was measured with the first font. Browsers without this font use the others.
pub(super) const FONTS: &str = "Inter, system-ui, sans-serif";

/// A line with more points than this has fewer symbols, about [`SYMBOLS_PER_LINE`].
const MAX_POINTS_WITH_SYMBOLS: usize = 24;
const SYMBOLS_PER_LINE: usize = 6;

/// Height of a row of labels at the top of a panel.
const ROW_HEIGHT: i32 = 18;

pub(super) const TOP_LEFT: Pos = Pos { h_pos: HPos::Left, v_pos: VPos::Top };

/// The result of drawing.
pub(super) type DrawResult<DB> = Result<(), DrawingAreaErrorKind<<DB as DrawingBackend>::ErrorType>>;

/// Draws shapes on a canvas.
pub(super) struct Canvas<DB: DrawingBackend> {
    pub(super) area: DrawingArea<DB, Shift>,
    /// Whether the result is an image of pixels. The joints of lines must then be drawn separately.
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
    /// How far a text of this size must be moved down, so that its letters are vertically centred.
    pub(super) fn text_offset(&self, size: i32) -> i32 {
        units(size) * if self.is_raster { 24 } else { 9 } / 100
    }

    /// Draws a mark in a plot. The pen must be on the canvas of this plot.
    pub(super) fn shape(
        &self,
        plot: &DrawingArea<DB, Cartesian2d<Axis, Axis>>,
        mark: &Shape,
        y: &Axis,
    ) -> DrawResult<DB> {
        let base = plot.get_base_pixel();
        let place = |at: (f64, f64)| {
            let (x, y) = plot.map_coordinate(&at);
            (x - base.0, y - base.1)
        };
        let (top, bottom) = (place((0.0, y.to)).1, place((0.0, y.from)).1);
        let across = |x: f64| place((x, y.to)).0;
        match mark {
            Shape::Line { points, series } => {
                let places: Vec<(i32, i32)> = points.iter().map(|at| place(*at)).collect();
                self.line(&places, *series)?;
                // Each series has its symbols at different points, so that those of several lines do not overlap.
                let every = if places.len() <= MAX_POINTS_WITH_SYMBOLS { 1 } else { places.len() / SYMBOLS_PER_LINE };
                let mut symbols = places.into_iter().skip(every * (1 + series % 4) / 4 % every).step_by(every);
                symbols.try_for_each(|at| self.symbol(at, *series))
            }
            Shape::Points { points, series } => points.iter().try_for_each(|at| self.symbol(place(*at), *series)),
            Shape::ErrorBar { x, low, high, series } => {
                let (ends, colour) = ([place((*x, *low)), place((*x, *high))], Colour::for_series(*series));
                self.segment(ends, colour, 1.25)?;
                ends.into_iter()
                    .try_for_each(|(x, y)| self.segment([(x - units(4), y), (x + units(4), y)], colour, 1.25))
            }
            Shape::Scatter { points } => {
                let style = Colour::Axis.rgb().mix(0.35).filled();
                points.iter().try_for_each(|at| self.area.draw(&Circle::new(place(*at), stroke(1.5), style)))
            }
            Shape::Failures { at } => at.iter().try_for_each(|x| self.cross((across(*x), top + units(6)))),
            Shape::Bar { between: (from, to), height } => {
                let (left, top) = place((*from, *height));
                self.rectangle([(left + units(1) / 2, top), (across(*to), bottom)], Colour::for_series(0), 1.0)
            }
            Shape::Box { y, quantiles } => {
                let row = 2 * (place((0.0, *y)).1 - place((0.0, y - 0.5)).1).abs().max(units(4));
                self.box_plot(quantiles.map(|value| place((value, *y))), (row * 3 / 10).min(units(16)))
            }
            Shape::Span { between: (from, to), label, row } => {
                let left = across(*from);
                let right = across(*to).max(left + units(2));
                self.rectangle([(left, top), (right, bottom)], Colour::Red, 0.08)?;
                self.label((left + units(4), top + units(14 + ROW_HEIGHT * *row as i32)), label, Colour::Red)
            }
            Shape::Marker { x, label, row } => {
                let x = across(*x);
                self.segment([(x, top), (x, bottom)], Colour::Text, 1.25)?;
                self.label((x + units(5), top + units(5 + ROW_HEIGHT * *row as i32)), label, Colour::Text)
            }
        }
    }

    fn segment(&self, ends: [(i32, i32); 2], colour: Colour, width: f64) -> DrawResult<DB> {
        self.area.draw(&PathElement::new(ends, colour.rgb().stroke_width(stroke(width))))
    }

    fn rectangle(&self, corners: [(i32, i32); 2], colour: Colour, opacity: f64) -> DrawResult<DB> {
        self.area.draw(&Rectangle::new(corners, colour.rgb().mix(opacity).filled()))
    }

    fn label(&self, at: (i32, i32), label: &str, colour: Colour) -> DrawResult<DB> {
        self.area.draw_text(label, &text_style(13, colour, true, TOP_LEFT), at)
    }

    /// Draws a thick line. In an image of pixels, plotters would draw spikes at sharp corners, so each segment is drawn
    /// separately.
    fn line(&self, points: &[(i32, i32)], series: usize) -> DrawResult<DB> {
        let (colour, width) = (Colour::for_series(series).rgb(), stroke(2.25));
        if !self.is_raster {
            return self.area.draw(&PathElement::new(points, colour.stroke_width(width)));
        }
        for pair in points.windows(2) {
            self.area.draw(&PathElement::new(pair, colour.stroke_width(width)))?;
            self.area.draw(&Circle::new(pair[1], width / 2, colour.filled()))?;
        }
        Ok(())
    }

    /// Draws the symbol of a series: circle, square, triangle, diamond or ring. So the series also differ without
    /// colours.
    fn symbol(&self, (x, y): (i32, i32), series: usize) -> DrawResult<DB> {
        let (size, style) = (stroke(4.5) as i32, Colour::for_series(series).rgb().filled());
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

    /// Draws a box plot. The ends of the line are at 1 % and 99 %, those of the box at the quartiles.
    fn box_plot(&self, [low, first, median, third, high]: [(i32, i32); 5], half: i32) -> DrawResult<DB> {
        let (y, colour) = (median.1, Colour::for_series(0));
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
        let (mut x, y) = (left, top + units(8));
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
