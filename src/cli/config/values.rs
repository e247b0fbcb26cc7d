//! Parses the values of settings.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use sloop_runtime::io::IoBackend;
use sloop_wire::duration::parse_duration;
use sloop_wire::limits::MAX_ZONE_BYTES;
use tracing_subscriber::filter::Targets;

use super::effective::LogFormat;
use crate::options::is_address;

/// The longest name, in bytes. Every welcome contains the name, and so does each version that the node has written, for
/// people.
pub(super) const MAX_NAME_BYTES: usize = 64;

/// The lowest rate of background work. With a lower one, a layout change would take weeks.
const MIN_BACKGROUND_RATE: u64 = 64 << 10;

pub(super) fn name(text: &str) -> Result<String, String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if (1..=MAX_NAME_BYTES).contains(&text.len()) && text.chars().all(allowed) {
        Ok(text.to_owned())
    } else {
        Err(format!("\"{text}\" is not a name: 1 to {MAX_NAME_BYTES} letters, digits, dots, dashes and underscores"))
    }
}

pub(super) fn path(text: &str) -> Result<PathBuf, String> {
    match text {
        "" => Err("an empty path".to_owned()),
        _ => Ok(text.into()),
    }
}

/// An address of this machine. A host name would need a name server, which may be down when the node starts.
pub(super) fn listen_address(text: &str) -> Result<SocketAddr, String> {
    let port = text.strip_prefix("localhost:").and_then(|port| port.parse().ok());
    port.map_or_else(|| text.parse(), |port: u16| Ok(([127, 0, 0, 1], port).into())).map_err(|_| {
        format!("\"{text}\" is not an IP address with a port, such as 10.0.0.5:7600. Set host names in advertise")
    })
}

/// An address that is resolved later, because its name may not exist yet.
pub(super) fn host_and_port(text: &str) -> Result<String, String> {
    if is_address(text) {
        Ok(text.to_owned())
    } else {
        Err(format!("\"{text}\" is not an address such as 10.0.0.5:7600"))
    }
}

pub(super) fn addresses(text: &str) -> Result<Vec<String>, String> {
    text.split(',').map(str::trim).filter(|address| !address.is_empty()).map(host_and_port).collect()
}

pub(super) fn zone(text: &str) -> Result<String, String> {
    match text.len() {
        0..=MAX_ZONE_BYTES => Ok(text.to_owned()),
        bytes => Err(format!("a zone has at most {MAX_ZONE_BYTES} bytes, not {bytes}")),
    }
}

pub(super) fn integer<T>(text: &str, allowed: std::ops::RangeInclusive<T>) -> Result<T, String>
where
    T: std::str::FromStr + PartialOrd + fmt::Display,
{
    let refused = || format!("\"{text}\" is not a whole number from {} to {}", allowed.start(), allowed.end());
    let number = text.parse().map_err(|_| refused())?;
    if allowed.contains(&number) { Ok(number) } else { Err(refused()) }
}

pub(super) fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(format!("\"{text}\" is neither true nor false")),
    }
}

pub(super) fn byte_size(text: &str) -> Result<u64, String> {
    let found: bytesize::ByteSize =
        text.parse().map_err(|_| format!("\"{text}\" is not a size such as \"64MiB\" or \"2GiB\""))?;
    Ok(found.0)
}

/// Stands for no time at all.
pub(super) const NEVER: &str = "never";

pub(super) fn rate(text: &str) -> Result<u64, String> {
    match byte_size(text)? {
        found @ MIN_BACKGROUND_RATE.. => Ok(found),
        found => Err(format!(
            "{} a second is too little: set at least {}",
            format_bytes(found),
            format_bytes(MIN_BACKGROUND_RATE)
        )),
    }
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    let found = duration_or_zero(text)?;
    if found.is_zero() {
        return Err("the time must be more than 0".to_owned());
    }
    Ok(found)
}

pub(super) fn duration_or_zero(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|error| format!("\"{text}\" is not a time such as \"20ms\" or \"10m\": {error}"))
}

pub(super) fn duration_or_never(text: &str) -> Result<Option<Duration>, String> {
    if text == NEVER { Ok(None) } else { duration(text).map(Some) }
}

pub(super) fn io_backend(text: &str) -> Result<Option<IoBackend>, String> {
    match text {
        "auto" => Ok(None),
        "io_uring" => Ok(Some(IoBackend::Uring)),
        "blocking" => Ok(Some(IoBackend::Blocking)),
        _ => Err(format!("\"{text}\" is not an I/O backend: use auto, io_uring or blocking")),
    }
}

pub(super) fn log_format(text: &str) -> Result<LogFormat, String> {
    match text {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err(format!("\"{text}\" is neither text nor json")),
    }
}

/// `Targets` considers a misspelt level the name of a module, and logs nothing. So levels are checked here.
pub(super) fn log_level(text: &str) -> Result<String, String> {
    let levels = ["error", "warn", "info", "debug", "trace"];
    let known = |directive: &str| {
        let level = directive.rsplit('=').next().unwrap_or(directive);
        levels.contains(&level)
    };
    if text.split(',').all(known) && text.parse::<Targets>().is_ok() {
        Ok(text.to_owned())
    } else {
        Err(format!("\"{text}\" is not one of {}, alone or by module", levels.join(", ")))
    }
}

/// Formats a size with the largest unit that divides it.
pub(super) fn format_bytes(bytes: u64) -> String {
    let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    match units.into_iter().find(|(unit, _)| bytes > 0 && bytes.is_multiple_of(*unit)) {
        Some((unit, name)) => format!("{}{name}", bytes / unit),
        None => bytes.to_string(),
    }
}
