//! Error replies. Client libraries choose an exception by the first word, and sometimes by the whole text.
//!
//! phpredis throws no exception for `ERR`, `NOSCRIPT` or `WRONGTYPE`. It returns `false`, which a rate limiter takes
//! for a low count. These codes are therefore only for errors that Redis gives too. Whatever Redis would do and sloop
//! will not is a rejection, which [`Error::unsupported`] creates.

use std::borrow::Cow;
use std::fmt;

use bytes::BytesMut;
use sloop_wire::error::error_code;
use sloop_wire::message::{EditError, ServerError};

use crate::reply::put_line;

/// Maximum number of bytes of an argument that an error repeats.
const MAX_QUOTED_BYTES: usize = 128;

const UNSUPPORTED: &str = "UNSUPPORTED ";
const SEE_MANUAL: &str = ": see docs/redis.md";

/// An error reply: a code in upper case, followed by a message. Decisions depend only on the code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    text: Cow<'static, str>,
    /// Whether this is a rejection, although clients expect one of Redis's own codes for it.
    is_disguised_rejection: bool,
}

#[expect(missing_docs, reason = "the messages describe the errors")]
impl Error {
    pub const NO_AUTH: Error = Error::fixed("NOAUTH Authentication required.");
    pub const HELLO_NO_AUTH: Error = Error::fixed(
        "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> \
         <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
    );
    pub const WRONG_PASSWORD: Error = Error::fixed("WRONGPASS invalid username-password pair or user is disabled.");
    pub const NO_PASSWORD_SET: Error = Error::fixed(
        "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
         configuration is correct?",
    );
    pub const MAX_CLIENTS: Error = Error::fixed("ERR max number of clients reached");
    pub const NESTED_MULTI: Error = Error::fixed("ERR MULTI calls can not be nested");
    pub const EXEC_WITHOUT_MULTI: Error = Error::fixed("ERR EXEC without MULTI");
    pub const DISCARD_WITHOUT_MULTI: Error = Error::fixed("ERR DISCARD without MULTI");
    pub const EXEC_ABORT: Error = Error::fixed("EXECABORT Transaction discarded because of previous errors.");
    pub const EXEC_WITH_ARGUMENTS: Error =
        Error::fixed("EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command");
    pub const EXEC_AFTER_WATCH: Error = Error::fixed("EXECABORT Transaction discarded because its WATCH failed.");
    pub(crate) const NO_SCRIPT: Error = Error::fixed("NOSCRIPT No matching script. Please use EVAL.");
    pub const WATCH_INSIDE_MULTI: Error = Error::fixed("ERR WATCH inside MULTI is not allowed");
    pub(crate) const SYNTAX: Error = Error::fixed("ERR syntax error");
    pub(crate) const NOT_AN_INTEGER: Error = Error::fixed("ERR value is not an integer or out of range");
    pub(crate) const NOT_A_FLOAT: Error = Error::fixed("ERR value is not a valid float");
    pub(crate) const WRONG_TYPE: Error =
        Error::fixed("WRONGTYPE Operation against a key holding the wrong kind of value");
    pub(crate) const OVERFLOW: Error = Error::fixed("ERR increment or decrement would overflow");
}

impl Error {
    const fn fixed(text: &'static str) -> Error {
        Error { text: Cow::Borrowed(text), is_disguised_rejection: false }
    }

    /// Creates an error from a text that starts with its code, such as `ERR`.
    pub fn new(text: impl Into<Cow<'static, str>>) -> Error {
        Error { text: text.into(), is_disguised_rejection: false }
    }

    /// Translates the failure of a request. `TRYAGAIN` means that nothing was written, and `UNCERTAIN` that the write
    /// may have taken effect.
    pub fn from_server(error: &ServerError, is_write: bool) -> Error {
        let code = match (error, error_code(error)) {
            (ServerError::EditRejected(EditError::NotAnInteger), _) => return Error::NOT_AN_INTEGER,
            (ServerError::EditRejected(EditError::Overflow), _) => return Error::OVERFLOW,
            (ServerError::Unauthorized, _) => return Error::NO_AUTH,
            (ServerError::Malformed { reason }, _) => return Error::unsupported(reason),
            (ServerError::Forbidden { .. }, _) => "NOPERM",
            (_, 200..) if is_write => "UNCERTAIN",
            (_, ..100) | (ServerError::ReplyTooLarge { .. }, _) => return Error::unsupported(error),
            _ => "TRYAGAIN",
        };
        Error::new(format!("{code} {error}"))
    }

    /// Rejects something that Redis would do, because sloop lacks a feature or has a lower limit.
    pub fn unsupported(reason: impl fmt::Display) -> Error {
        Error::new(format!("{UNSUPPORTED}{reason}{SEE_MANUAL}"))
    }

    /// Rejects the WATCH of a second key.
    pub fn several_watched_keys() -> Error {
        Error::unsupported("a connection can watch only one key at a time")
    }

    /// Returns whether this is an `UNSUPPORTED` error.
    pub fn is_unsupported(&self) -> bool {
        self.unsupported_reason().is_some()
    }

    /// Returns the reason of an `UNSUPPORTED` error, or `None` for any other error.
    pub fn unsupported_reason(&self) -> Option<&str> {
        Some(self.text.strip_prefix(UNSUPPORTED)?.trim_end_matches(SEE_MANUAL))
    }

    pub(crate) fn unknown_command(name: &str) -> Error {
        let text = format!("ERR unknown command '{name}': sloop supports only the commands in docs/redis.md");
        Error { is_disguised_rejection: true, ..Error::new(text) }
    }

    /// Returns whether this is a rejection that [`Error::rejection_in`] does not find, because it has another code.
    pub(crate) fn is_disguised_rejection(&self) -> bool {
        self.is_disguised_rejection
    }

    /// Returns the reply to an EXEC that has changed no key because of this error.
    pub fn abort_exec(self) -> Error {
        let text = format!("EXECABORT Transaction discarded because of: {self}");
        Error { is_disguised_rejection: self.is_unsupported() || self.is_disguised_rejection, ..Error::new(text) }
    }

    /// Returns the reply to an EXEC that has run into this error, and may have changed keys.
    pub fn uncertain_exec(self) -> Error {
        let cause = self.text.trim_start_matches("UNCERTAIN ");
        Error::new(format!("UNCERTAIN the transaction failed, but some of its keys may have been written: {cause}"))
    }

    /// Returns what replaces an encoded `TRYAGAIN` reply in a pipeline whose other commands may write, or `None` for
    /// any other reply. On `TRYAGAIN`, go-redis would send the whole pipeline again.
    #[inline]
    pub fn in_pipeline_with_writes(reply: &[u8]) -> Option<Error> {
        let cause = String::from_utf8_lossy(reply.strip_prefix(b"-TRYAGAIN ")?.trim_ascii_end());
        Some(Error::new(format!(
            "UNCERTAIN the command failed, but writes in its pipeline may have taken effect: {cause}"
        )))
    }

    /// Returns the error in an encoded reply, if it reports a limit or an outage that is specific to sloop.
    #[inline]
    pub fn failure_in(reply: &[u8]) -> Option<Error> {
        let text = reply.strip_prefix(b"-")?.trim_ascii_end();
        let is_failure = [UNSUPPORTED, "TRYAGAIN ", "UNCERTAIN "].iter().any(|code| text.starts_with(code.as_bytes()));
        is_failure.then(|| Error::new(String::from_utf8_lossy(text).into_owned()))
    }

    /// Returns the error in an encoded reply if its code is `UNSUPPORTED`. It takes the encoded form because that is
    /// how the reply of a program arrives from its proposer.
    #[inline]
    pub fn rejection_in(reply: &[u8]) -> Option<Error> {
        Error::failure_in(reply).filter(Error::is_unsupported)
    }

    /// Rejects a reply that would exceed `max` bytes.
    pub fn reply_too_large(max: usize) -> Error {
        Error::unsupported(format!("the reply would be larger than {max} bytes, so ask for less"))
    }

    pub(crate) fn arity(command: &str) -> Error {
        Error::new(format!("ERR wrong number of arguments for '{command}' command"))
    }

    pub(crate) fn expire_time(command: &str) -> Error {
        Error::new(format!("ERR invalid expire time in '{command}' command"))
    }

    /// Appends the error to `out`.
    pub fn put(&self, out: &mut BytesMut) {
        put_line(out, b'-', self.text.as_bytes());
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Error {}

/// Returns the start of an argument, for use in a message.
pub(crate) fn quote(arg: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&arg[..arg.len().min(MAX_QUOTED_BYTES)])
}
