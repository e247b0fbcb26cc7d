//! Draws plots. A [`Figure`] is plain data that can be rendered as SVG or PNG. The fonts are embedded, so plots look
//! the same on every machine.

mod axis;
mod draw;
mod canvas;
mod figure;

pub(super) use self::axis::Axis;
pub(super) use self::draw::{DrawError, REGULAR, SEMI_BOLD};
pub(super) use self::figure::{Colour, Figure, LegendEntry, Panel, Shape};
