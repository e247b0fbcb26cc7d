//! Parses the values of settings.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use sloop_runtime::io::IoBackend;
use sloop_wire::duration::parse_duration;
use sloop_wire::limits::{MAX_BOOTSTRAP_PARTITIONS, MAX_ZONE_BYTES, MIN_PARTITIONS};
use tracing_subscriber::filter::Targets;

use crate::options::check_address;

/// Maximum length of a name in bytes. A node's name is sent in every handshake and shown with each of its versions.
pub(super) const MAX_NAME_BYTES: usize = 64;

/// Minimum background rate in bytes per second. Below it, a layout change would take weeks.
const MIN_BACKGROUND_RATE: u64 = 64 << 10;

pub(super) fn name(text: &str) -> Result<String, String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if (1..=MAX_NAME_BYTES).contains(&text.len()) && text.chars().all(allowed) {
        Ok(text.to_owned())
    } else {
        Err(format!("{text:?} is not a name: 1 to {MAX_NAME_BYTES} letters, digits, dots, dashes and underscores"))
    }
}

/// Parses a local address. Host names are rejected, because DNS may be down when the node starts.
pub(super) fn listen_address(text: &str) -> Result<SocketAddr, String> {
    if let Some(Ok(port)) = text.strip_prefix("localhost:").map(str::parse) {
        return Ok(SocketAddr::from(([127, 0, 0, 1], port)));
    }
    text.parse().map_err(|_| {
        format!("{text:?} is not an IP address with a port, such as 10.0.0.5:7600. Set host names in advertise")
    })
}

/// Validates an address without resolving it, because its DNS name may not exist yet.
pub(super) fn host_and_port(text: &str) -> Result<String, String> {
    check_address(text, "10.0.0.5:7600").map_err(|why| format!("{text:?} is not an address: it is {why}"))?;
    Ok(text.to_owned())
}

pub(super) fn addresses(text: &str) -> Result<Vec<String>, String> {
    text.split(',').map(str::trim).filter(|address| !address.is_empty()).map(host_and_port).collect()
}

/// Parses a zone. `REGION/RACK` with both parts empty, as a template produces from unset variables, means no zone.
pub(super) fn zone(text: &str) -> Result<Option<String>, String> {
    match text.len() {
        _ if text.is_empty() || text == "/" => Ok(None),
        0..=MAX_ZONE_BYTES => Ok(Some(text.to_owned())),
        bytes => Err(format!("a zone has at most {MAX_ZONE_BYTES} bytes, not {bytes}")),
    }
}

pub(super) fn integer<T>(text: &str, allowed: std::ops::RangeInclusive<T>) -> Result<T, String>
where
    T: std::str::FromStr + PartialOrd + fmt::Display,
{
    match text.parse() {
        Ok(number) if allowed.contains(&number) => Ok(number),
        _ => Err(format!("{text:?} is not an integer from {} to {}", allowed.start(), allowed.end())),
    }
}

pub(super) fn partitions(text: &str) -> Result<u16, String> {
    match integer(text, MIN_PARTITIONS..=MAX_BOOTSTRAP_PARTITIONS) {
        Ok(count) if count.is_power_of_two() => Ok(count),
        _ => Err(format!("{text:?} is not a power of two from {MIN_PARTITIONS} to {MAX_BOOTSTRAP_PARTITIONS}")),
    }
}

pub(super) fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(format!("{text:?} is neither true nor false")),
    }
}

pub(super) fn byte_size(text: &str) -> Result<u64, String> {
    text.parse::<bytesize::ByteSize>()
        .map(|size| size.0)
        .map_err(|_| format!("{text:?} is not a size such as \"64MiB\" or \"2GiB\""))
}

/// The value that disables a periodic task when given as its interval.
pub(super) const NEVER: &str = "never";
pub(super) const OFF: &str = "off";

pub(crate) fn rate(text: &str) -> Result<u64, String> {
    let rate = byte_size(text)?;
    if rate < MIN_BACKGROUND_RATE {
        let minimum = format_bytes(MIN_BACKGROUND_RATE);
        return Err(format!("{} per second is too low: set at least {minimum}", format_bytes(rate)));
    }
    Ok(rate)
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    match duration_or_zero(text)? {
        Duration::ZERO => Err("the duration must be greater than 0".to_owned()),
        duration => Ok(duration),
    }
}

pub(super) fn duration_or_zero(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|error| format!("{text:?} is not a duration such as \"20ms\" or \"10m\": {error}"))
}

pub(super) fn duration_or_never(text: &str) -> Result<Option<Duration>, String> {
    if text == NEVER { Ok(None) } else { duration(text).map(Some) }
}

pub(super) fn duration_or_off(text: &str) -> Result<Option<Duration>, String> {
    if text == OFF { Ok(None) } else { duration(text).map(Some) }
}

pub(super) fn io_backend(text: &str) -> Result<Option<IoBackend>, String> {
    match text {
        "auto" => Ok(None),
        "io_uring" => Ok(Some(IoBackend::Uring)),
        "blocking" => Ok(Some(IoBackend::Blocking)),
        _ => Err(format!("{text:?} is not an I/O backend: use auto, io_uring or blocking")),
    }
}

/// The log format: human-readable text, or one JSON object per line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogFormat {
    Text,
    Json,
}

pub(super) fn log_format(text: &str) -> Result<LogFormat, String> {
    match text {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err(format!("{text:?} is neither text nor json")),
    }
}

/// Validates a log filter. `Targets` alone would take a misspelled level for a module name, and log nothing.
pub(super) fn log_level(text: &str) -> Result<String, String> {
    let levels = ["error", "warn", "info", "debug", "trace"];
    let known = |directive: &str| {
        let level = directive.rsplit('=').next().unwrap_or(directive);
        levels.contains(&level)
    };
    if text.split(',').all(known) && text.parse::<Targets>().is_ok() {
        Ok(text.to_owned())
    } else {
        Err(format!("{text:?} is not one of {}, alone or by module", levels.join(", ")))
    }
}

/// Formats a size in the largest unit that divides it evenly.
pub(super) fn format_bytes(bytes: u64) -> String {
    let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    match units.into_iter().find(|(unit, _)| bytes > 0 && bytes.is_multiple_of(*unit)) {
        Some((unit, name)) => format!("{}{name}", bytes / unit),
        None => bytes.to_string(),
    }
}
