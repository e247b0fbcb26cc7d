//! Finds commands in the input of a connection. A command is a flat array of bulk strings:
//!
//! ```text
//! *2\r\n$3\r\nGET\r\n$1\r\nk\r\n
//! ```
//!
//! The parser only validates the framing, and [`Args`] reads the lengths again. That is cheaper than storing them, and
//! it takes constant memory for any number of arguments.

use crate::catalog;
use crate::error::Error;

/// Maximum size in bytes of a command from a client that has not authenticated.
pub const MAX_UNAUTHENTICATED_BYTES: usize = 16 * 1024;

/// Redis accepts arguments up to this size in bytes, once the client has authenticated.
const MAX_REDIS_BYTES: usize = 512 * 1024 * 1024;

/// Maximum number of digits in a length, which therefore fits into 32 bits.
const MAX_DIGITS: usize = 9;

/// Maximum size of an inline command in bytes. It is small because an incomplete line is scanned again.
const MAX_INLINE_BYTES: usize = 1_024;

const MIN_ARG_BYTES: usize = "$0\r\n\r\n".len();

/// An incremental parser. It remembers how much of an incomplete command it has checked, so the total work is linear
/// however the input is split.
#[derive(Clone, Copy, Debug, Default)]
pub struct Parser {
    checked_args: usize,
    /// The size of these arguments, without the header of the array.
    checked_bytes: usize,
    has_sent_array: bool,
}

/// What the parser found at the start of its input.
#[derive(Debug)]
pub enum Parsed<'a> {
    /// A whole command.
    Complete {
        /// The name and the arguments. A blank line or an empty array has none, and gets no reply.
        args: Args<'a>,
        /// The size of the command in the input.
        bytes: usize,
    },
    /// The start of a command.
    Incomplete {
        /// A lower bound on the bytes that are yet to arrive.
        missing: usize,
    },
}

impl Parser {
    /// Creates a parser for commands that another one has accepted.
    pub(crate) fn with_inline_commands() -> Parser {
        Parser { has_sent_array: true, ..Parser::default() }
    }

    /// Parses the command at the start of `input`. After [`Parsed::Incomplete`], the next input must start with the
    /// same bytes.
    ///
    /// # Errors
    /// If the input is malformed, or as soon as it announces a command of more than `max_bytes`. The framing is
    /// lost, so the connection must be closed.
    pub fn parse<'a>(&mut self, input: &'a [u8], max_bytes: usize) -> Result<Parsed<'a>, Error> {
        if input.first() != Some(&b'*') {
            return parse_inline(input, self.has_sent_array);
        }
        let incomplete = |bytes: usize| {
            if bytes > max_bytes {
                Err(too_large(bytes, max_bytes))
            } else {
                Ok(Parsed::Incomplete { missing: bytes - input.len() })
            }
        };
        let Some((count, start)) = parse_length(input, "invalid multibulk length")? else {
            return incomplete(input.len() + 1);
        };
        if count > max_bytes / MIN_ARG_BYTES {
            return Err(too_large(count * MIN_ARG_BYTES, max_bytes));
        }
        let mut position = start + self.checked_bytes;
        while self.checked_args < count {
            let rest = &input[position..];
            if let Some(marker) = rest.first().filter(|marker| **marker != b'$') {
                return Err(protocol_error(&format!("expected '$', got '{}'", marker.escape_ascii())));
            }
            let Some((len, header)) = parse_length(rest, "invalid bulk length")? else {
                return incomplete(input.len() + 1);
            };
            position += header + len + 2;
            if position > input.len().min(max_bytes) {
                return incomplete(position);
            }
            if !input[..position].ends_with(b"\r\n") {
                return Err(protocol_error("a bulk string is longer than its length"));
            }
            self.checked_args += 1;
            self.checked_bytes = position - start;
        }
        *self = Parser { has_sent_array: true, ..Parser::default() };
        Ok(Parsed::Complete { args: Args::new(&input[start..position], count), bytes: position })
    }
}

/// Parses a line of a type marker and a length. Returns the length and the size of the line, if it is complete.
#[inline]
fn parse_length(input: &[u8], invalid: &str) -> Result<Option<(usize, usize)>, Error> {
    let mut length = 0;
    for (i, &byte) in input.iter().enumerate().skip(1) {
        match byte {
            b'0'..=b'9' if i <= MAX_DIGITS && (i == 1 || length > 0) => length = length * 10 + usize::from(byte - b'0'),
            b'\r' if i > 1 && i + 1 == input.len() => break,
            b'\r' if i > 1 && input[i + 1] == b'\n' => return Ok(Some((length, i + 2))),
            _ => return Err(protocol_error(invalid)),
        }
    }
    Ok(None)
}

/// Parses an inline command: a line of words. Until the client has sent an array, which a browser cannot do, only the
/// commands of health checks are accepted, so that a web page cannot send commands in the body of an HTTP request.
fn parse_inline(input: &[u8], has_sent_array: bool) -> Result<Parsed<'_>, Error> {
    let (max_bytes, rule) = if has_sent_array {
        (MAX_INLINE_BYTES, "an inline command must be a short line without quotes")
    } else {
        ("PING\r\n".len(), "the only inline commands on a new connection are PING and QUIT")
    };
    let rejected = || {
        let name = input.trim_ascii_start().split(u8::is_ascii_whitespace).next().and_then(catalog::find);
        if name.is_some() { Error::unsupported(rule) } else { protocol_error(&format!("expected '*': {rule}")) }
    };
    let Some(end) = input.iter().take(max_bytes).position(|byte| *byte == b'\n') else {
        return if input.len() < max_bytes { Ok(Parsed::Incomplete { missing: 1 }) } else { Err(rejected()) };
    };
    let line = input[..end].trim_ascii();
    let is_allowed = has_sent_array || keyword(line, &["ping", "quit", ""]).is_some();
    let is_quoted = line.contains(&b'"') || line.contains(&b'\'');
    if !is_allowed || is_quoted || line.starts_with(b"$") || line.ends_with(b" HTTP/1.1") {
        return Err(rejected());
    }
    let count = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).count();
    Ok(Parsed::Complete { args: Args::new(line, count), bytes: end + 1 })
}

/// Returns a rejection if Redis would accept a command of `bytes`, and otherwise a protocol error, as Redis does.
#[cold]
fn too_large(bytes: usize, max_bytes: usize) -> Error {
    let reason = format!("the command is larger than {max_bytes} bytes");
    let is_authenticated = max_bytes > MAX_UNAUTHENTICATED_BYTES;
    if is_authenticated && bytes <= MAX_REDIS_BYTES { Error::unsupported(reason) } else { protocol_error(&reason) }
}

#[cold]
fn protocol_error(reason: &str) -> Error {
    Error::new(format!("ERR Protocol error: {reason}"))
}

/// An iterator over the name and the arguments of a command.
#[derive(Clone, Debug)]
pub struct Args<'a> {
    encoded: &'a [u8],
    count: usize,
}

impl<'a> Args<'a> {
    /// `encoded` must be `count` bulk strings that the parser has accepted, or a line of `count` words whose first byte
    /// is not `$`.
    pub(crate) fn new(encoded: &'a [u8], count: usize) -> Args<'a> {
        Args { encoded, count }
    }

    /// Returns the elements of `encoded`, if that is exactly one array of bulk strings.
    pub fn parse(encoded: &'a [u8]) -> Option<Args<'a>> {
        match Parser::default().parse(encoded, usize::MAX) {
            Ok(Parsed::Complete { args, bytes }) if bytes == encoded.len() && encoded[0] == b'*' => Some(args),
            _ => None,
        }
    }

    /// Returns the remaining arguments as they were sent.
    pub(crate) fn encoded(&self) -> &'a [u8] {
        self.encoded
    }

    /// Returns the next argument, whose absence is a syntax error.
    #[inline]
    pub(crate) fn required(&mut self) -> Result<&'a [u8], Error> {
        self.next().ok_or(Error::SYNTAX)
    }
}

impl<'a> Iterator for Args<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        self.count = self.count.checked_sub(1)?;
        if self.encoded[0] != b'$' {
            let words = self.encoded.trim_ascii_start();
            let (word, rest) = words.split_at(words.iter().position(u8::is_ascii_whitespace).unwrap_or(words.len()));
            self.encoded = rest;
            return Some(word);
        }
        let mut len = 0;
        let mut i = 1;
        while self.encoded[i] != b'\r' {
            len = len * 10 + usize::from(self.encoded[i] - b'0');
            i += 1;
        }
        let (arg, rest) = self.encoded[i + 2..].split_at(len);
        self.encoded = &rest[2..];
        Some(arg)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.count, Some(self.count))
    }
}

impl ExactSizeIterator for Args<'_> {}

/// Returns the one of `words` that `arg` spells, in any case.
pub(crate) fn keyword(arg: &[u8], words: &[&'static str]) -> Option<&'static str> {
    words.iter().copied().find(|word| arg.eq_ignore_ascii_case(word.as_bytes()))
}
