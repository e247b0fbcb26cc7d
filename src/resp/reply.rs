//! Encodes the types that replies are made of.

use bytes::BytesMut;

/// The reply of a command that succeeded and has no result.
pub const OK: &[u8] = b"+OK\r\n";

/// The reply to a command between MULTI and EXEC.
pub(crate) const QUEUED: &[u8] = b"+QUEUED\r\n";

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// The version of a new connection.
    #[default]
    Resp2 = 2,
    /// Selected by `HELLO 3`.
    Resp3 = 3,
}

fn put_number(out: &mut BytesMut, marker: u8, number: impl itoa::Integer) {
    out.extend_from_slice(&[marker]);
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
    out.extend_from_slice(b"\r\n");
}

/// Appends an integer.
pub(crate) fn put_integer(out: &mut BytesMut, number: i64) {
    put_number(out, b':', number);
}

/// Appends the header of an array, which `len` elements must follow.
pub fn put_array(out: &mut BytesMut, len: usize) {
    put_number(out, b'*', len);
}

/// Appends the header of a map, which `len` pairs of a key and a value must follow.
pub(crate) fn put_map(out: &mut BytesMut, protocol: Protocol, len: usize) {
    match protocol {
        Protocol::Resp2 => put_array(out, 2 * len),
        Protocol::Resp3 => put_number(out, b'%', len),
    }
}

/// Appends the header of a set, which `len` elements must follow.
pub(crate) fn put_set(out: &mut BytesMut, protocol: Protocol, len: usize) {
    put_number(out, if protocol == Protocol::Resp2 { b'*' } else { b'~' }, len);
}

/// Appends a text together with the three bytes that name its format.
pub(crate) fn put_verbatim(out: &mut BytesMut, protocol: Protocol, format: [u8; 3], text: &[u8]) {
    if protocol == Protocol::Resp2 {
        return put_bulk(out, text);
    }
    put_number(out, b'=', "txt:".len() + text.len());
    for part in [&format[..], b":", text, b"\r\n"] {
        out.extend_from_slice(part);
    }
}

pub(crate) fn put_bulk(out: &mut BytesMut, bytes: impl AsRef<[u8]>) {
    let bytes = bytes.as_ref();
    // Otherwise the line break after a large value would double the buffer.
    out.reserve(bytes.len() + "$4294967295\r\n\r\n".len());
    put_number(out, b'$', bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

pub(crate) fn put_bulk_or_null(out: &mut BytesMut, protocol: Protocol, bytes: Option<&[u8]>) {
    match (bytes, protocol) {
        (Some(bytes), _) => put_bulk(out, bytes),
        (None, Protocol::Resp2) => out.extend_from_slice(b"$-1\r\n"),
        (None, Protocol::Resp3) => out.extend_from_slice(b"_\r\n"),
    }
}

/// Appends the null that takes the place of an array.
pub(crate) fn put_null_array(out: &mut BytesMut, protocol: Protocol) {
    out.extend_from_slice(if protocol == Protocol::Resp2 { b"*-1\r\n" } else { b"_\r\n" });
}

/// Appends the score of a member, or null.
pub(crate) fn put_score(out: &mut BytesMut, protocol: Protocol, score: Option<f64>) {
    match (score.map(format_float), protocol) {
        (Some(text), Protocol::Resp3) => put_line(out, b',', text.as_bytes()),
        (text, _) => put_bulk_or_null(out, protocol, text.as_deref().map(str::as_bytes)),
    }
}

/// Appends an array of bulk strings.
pub(crate) fn put_bulks<T: AsRef<[u8]>>(out: &mut BytesMut, items: impl Iterator<Item = T> + Clone) {
    put_array(out, items.clone().count());
    for item in items {
        put_bulk(out, item);
    }
}

/// Appends a simple string or an error. Line breaks become spaces, so that the text cannot forge a second reply.
pub(crate) fn put_line(out: &mut BytesMut, marker: u8, text: &[u8]) {
    out.extend_from_slice(&[marker]);
    out.extend(text.iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
    out.extend_from_slice(b"\r\n");
}

/// Appends the reply to TIME: seconds and microseconds.
pub(crate) fn put_time(out: &mut BytesMut, micros: u64) {
    put_bulks(out, [micros / 1_000_000, micros % 1_000_000].iter().map(u64::to_string));
}

/// Writes a float as Redis 7.2 does: like an integer up to 2^62, and otherwise with the fewest digits that identify it.
pub(crate) fn format_float(number: f64) -> String {
    if number.fract() == 0.0 && number.abs() <= (1_u64 << 62) as f64 {
        return format!("{number:.0}");
    }
    let scientific = format!("{number:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        let sign = if number.is_sign_negative() { "-" } else { "" };
        return format!("{sign}{}", if number.is_nan() { "nan" } else { "inf" });
    };
    let exponent: i32 = exponent.parse().expect("an exponent is an integer");
    let last_exponent = exponent + 1 - mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;
    if (-6..=7).contains(&last_exponent) || (last_exponent < 0 && exponent.abs() < 4) {
        number.to_string()
    } else {
        format!("{mantissa}e{exponent:+}")
    }
}
