//! The data model of a figure.

use plotters::style::RGBColor;

use super::axis::Axis;

/// One or more panels, with a title and a legend.
#[derive(Clone, Debug, PartialEq)]
pub struct Figure {
    pub title: String,
    /// Explains the vertical axis and the shapes.
    pub subtitle: String,
    /// The legend, which is empty if there is only one series.
    pub legend: Vec<LegendEntry>,
    /// The panels, in row-major order.
    pub panels: Vec<Panel>,
}

/// An entry of the legend.
#[derive(Clone, Debug, PartialEq)]
pub struct LegendEntry {
    pub label: String,
    /// The index of the series, or `None` for the entry that explains failure markers.
    pub series: Option<usize>,
}

/// A pair of axes and the shapes drawn on them.
#[derive(Clone, Debug, PartialEq)]
pub struct Panel {
    /// Empty if there is only one panel.
    pub title: String,
    pub x: Axis,
    pub x_label: String,
    pub y: Axis,
    /// The shapes, in drawing order.
    pub shapes: Vec<Shape>,
}

/// A shape in a panel. Its series determines its colour and symbol.
#[derive(Clone, Debug, PartialEq)]
pub enum Shape {
    /// A line with symbols at its points, or at some of them if there are many.
    Line { points: Vec<(f64, f64)>, series: usize },
    /// Symbols without a line.
    Points { points: Vec<(f64, f64)>, series: usize },
    /// An error bar.
    ErrorBar { x: f64, low: f64, high: f64, series: usize },
    /// A scatter plot of small dots.
    Scatter { points: Vec<(f64, f64)> },
    /// Failures, as crosses at the top.
    Failures { times: Vec<f64> },
    /// A bar from the axis up.
    Bar { between: (f64, f64), height: f64 },
    /// A horizontal box plot of the 1st, 25th, 50th, 75th and 99th percentiles.
    Box { y: f64, quantiles: [f64; 5] },
    /// A shaded and labelled time span. Overlapping spans put their labels in different rows, numbered from 0.
    Span { between: (f64, f64), label: String, row: usize },
    /// A labelled vertical line. Nearby lines put their labels in different rows, numbered from 0.
    Marker { x: f64, label: String, row: usize },
}

/// The colour palette, which matches the dashboard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Colour {
    /// Titles.
    Text,
    /// Explanations and labels.
    MutedText,
    Axis,
    Background,
    Grid,
    Blue,
    Teal,
    Amber,
    Violet,
    Red,
}

/// The colours of series, in order.
const SERIES: [Colour; 6] = [Colour::Blue, Colour::Amber, Colour::Teal, Colour::Violet, Colour::Text, Colour::Red];

impl Colour {
    /// All colours, with their values in light and in dark mode.
    pub(crate) const ALL: [(Colour, u32, u32); 10] = [
        (Colour::Text, 0x0e_222c, 0xee_f4f6),
        (Colour::MutedText, 0x41_5b68, 0xa5_b8c3),
        (Colour::Axis, 0x58_7280, 0x81_97a4),
        (Colour::Background, 0xff_ffff, 0x0b_151c),
        (Colour::Grid, 0xe1_e9ec, 0x1f_303a),
        (Colour::Blue, 0x1d_62c0, 0x78_b2ff),
        (Colour::Teal, 0x0c_7f6e, 0x56_c2ad),
        (Colour::Amber, 0xb2_6a00, 0xf4_b350),
        (Colour::Violet, 0x76_44ba, 0xcf_aaff),
        (Colour::Red, 0xbd_3513, 0xff_8364),
    ];

    pub(super) fn for_series(series: usize) -> Colour {
        SERIES[series % SERIES.len()]
    }

    pub(super) fn rgb(self) -> RGBColor {
        let (_, light, _) =
            Colour::ALL.into_iter().find(|(colour, ..)| *colour == self).expect("`ALL` lists every colour");
        let [_, red, green, blue] = light.to_be_bytes();
        RGBColor(red, green, blue)
    }
}
