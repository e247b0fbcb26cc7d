//! Formatting that the messages of nodes and of the CLI share.

/// Formats a duration with one decimal place.
pub fn age(millis: u64) -> String {
    let tenths = |tenths: u64| format!("{}.{}", tenths / 10, tenths % 10);
    match millis {
        0..60_000 => format!("{} s", tenths(millis / 100)),
        60_000..3_600_000 => format!("{} min", tenths(millis / 6_000)),
        3_600_000..172_800_000 => format!("{} h", tenths(millis / 360_000)),
        _ => format!("{} d", tenths(millis / 8_640_000)),
    }
}
