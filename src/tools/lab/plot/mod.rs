//! Draws plots. A [`Figure`] is plain data that can be rendered as SVG or PNG. The fonts are embedded, so plots look
//! the same on every machine.

mod axis;
mod draw;
mod canvas;
mod figure;

pub use self::axis::Axis;
pub use self::draw::DrawError;
pub(super) use self::draw::{REGULAR, SEMI_BOLD};
pub(super) use self::figure::Colour;
pub use self::figure::{Figure, LegendEntry, Panel, Shape};
