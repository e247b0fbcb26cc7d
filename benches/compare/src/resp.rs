//! The subset of the Redis protocol (RESP2) that SET and GET need. Replies arrive in request order.

use std::collections::VecDeque;
use std::time::Instant;

use sloop_loadgen::codec::{Codec, Decoded, HandshakeState, KeyRequest, Message, Outcome, RequestError, Slot};
use sloop_loadgen::workload::KEY_BYTES;

/// The protocol state of one connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct RespCodec {
    /// The in-flight requests, oldest first.
    slots: VecDeque<Slot>,
}

impl Codec for RespCodec {
    fn open(&mut self, _out: &mut Vec<u8>) -> HandshakeState {
        self.slots.clear();
        HandshakeState::Ready
    }

    fn encode(&mut self, slot: Slot, request: KeyRequest<'_>, _now: Instant, out: &mut Vec<u8>) {
        self.slots.push_back(slot);
        match request {
            KeyRequest::Get { key } => {
                out.extend_from_slice(b"*2\r\n$3\r\nGET\r\n$16\r\n");
                out.extend_from_slice(key);
            }
            KeyRequest::Put { key, value, .. } => {
                out.extend_from_slice(b"*3\r\n$3\r\nSET\r\n$16\r\n");
                out.extend_from_slice(key);
                out.extend_from_slice(b"\r\n$");
                out.extend_from_slice(itoa::Buffer::new().format(value.len()).as_bytes());
                out.extend_from_slice(b"\r\n");
                out.extend_from_slice(value);
            }
            _ => unreachable!("the cases of Redis have only gets and puts"),
        }
        out.extend_from_slice(b"\r\n");
    }

    fn decode<'a>(&mut self, from: &'a [u8], _out: &mut Vec<u8>) -> Result<Option<Decoded<'a>>, RequestError> {
        let Some((outcome, bytes)) = parse_reply(from)? else {
            return Ok(None);
        };
        let slot = self.slots.pop_front().ok_or_else(|| malformed("a reply to no request", from))?;
        Ok(Some(Decoded { bytes, message: Message::Response { slot, outcome } }))
    }
}

const _: () = assert!(KEY_BYTES == 16, "the key length is hard-coded in the requests");

/// Maximum length of a reply line in bytes. Redis error messages are much shorter.
const MAX_LINE_BYTES: usize = 64 * 1024;

/// Parses the reply at the start of `from`, and returns it with its length in bytes.
fn parse_reply(from: &[u8]) -> Result<Option<(Outcome<'static>, usize)>, RequestError> {
    let Some(end) = from.iter().take(MAX_LINE_BYTES).position(|&byte| byte == b'\r') else {
        return if from.len() < MAX_LINE_BYTES { Ok(None) } else { Err(malformed("an unterminated line", from)) };
    };
    if from.len() < end + 2 {
        return Ok(None);
    }
    let line = &from[..end];
    let line_bytes = end + 2;
    let outcome = match line.split_first() {
        Some((b'+', _)) => Outcome::Written,
        Some((b'-', text)) => Outcome::Failed(request_error(text)),
        Some((b'$', b"-1")) => Outcome::Absent,
        Some((b'$', length)) => {
            let length = std::str::from_utf8(length).ok().and_then(|digits| digits.parse::<usize>().ok());
            let length = length.ok_or_else(|| malformed("an invalid length", line))?;
            let bytes = line_bytes + length + 2;
            return Ok(if from.len() >= bytes { Some((Outcome::Found { context: &[] }, bytes)) } else { None });
        }
        _ => return Err(malformed("an unexpected kind of reply", line)),
    };
    Ok(Some((outcome, line_bytes)))
}

fn request_error(text: &[u8]) -> RequestError {
    let kind = if text.starts_with(b"OOM") { "out of memory" } else { "rejected" };
    let message = String::from_utf8_lossy(text).into_owned();
    RequestError { kind, message, is_retryable: text.starts_with(b"LOADING") }
}

fn malformed(reason: &str, found: &[u8]) -> RequestError {
    let found = found[..found.len().min(64)].escape_ascii();
    RequestError::malformed(format!("{reason}: \"{found}\""))
}

#[cfg(test)]
mod tests {
    use sloop_loadgen::now;

    use super::*;

    fn response(slot: u16, outcome: Outcome<'_>, bytes: usize) -> Decoded<'_> {
        Decoded { bytes, message: Message::Response { slot: Slot(slot), outcome } }
    }

    #[test]
    fn requests_match_golden_bytes() {
        let mut resp = RespCodec::default();
        let mut out = vec![];
        let key = b"user000000000007";
        resp.encode(Slot(1), KeyRequest::Get { key }, now(), &mut out);
        resp.encode(Slot(0), KeyRequest::Put { key, value: b"twelve bytes", context: None }, now(), &mut out);
        let encoded = "*2\r\n$3\r\nGET\r\n$16\r\nuser000000000007\r\n\
                       *3\r\n$3\r\nSET\r\n$16\r\nuser000000000007\r\n$12\r\ntwelve bytes\r\n";
        assert_eq!(String::from_utf8(out).unwrap(), encoded);
    }

    #[test]
    fn replies_match_requests_in_order() {
        let mut resp = RespCodec::default();
        for slot in [3, 1, 2, 0] {
            resp.encode(Slot(slot), KeyRequest::Get { key: &[b'k'; 16] }, now(), &mut vec![]);
        }
        let replies = b"$3\r\na\r\n\r\n+OK\r\n$-1\r\n-OOM too much\r\n";
        assert_eq!(resp.decode(replies, &mut vec![]), Ok(Some(response(3, Outcome::Found { context: &[] }, 9))));
        assert_eq!(resp.decode(&replies[9..], &mut vec![]), Ok(Some(response(1, Outcome::Written, 5))));
        assert_eq!(resp.decode(&replies[14..], &mut vec![]), Ok(Some(response(2, Outcome::Absent, 5))));
        let error = RequestError::permanent("out of memory", "OOM too much");
        assert_eq!(resp.decode(&replies[19..], &mut vec![]), Ok(Some(response(0, Outcome::Failed(error), 15))));
        assert!(resp.decode(b"+OK\r\n", &mut vec![]).is_err(), "no request is in flight");
    }

    #[test]
    fn incomplete_reply_waits_for_more_input() {
        let whole = b"$12\r\ntwelve bytes\r\n";
        for cut in 0..whole.len() {
            assert_eq!(parse_reply(&whole[..cut]), Ok(None));
        }
        assert!(parse_reply(b"$x\r\n").is_err());
        assert!(parse_reply(b":1\r\n").is_err());
        assert_eq!(parse_reply(&[b'+'; MAX_LINE_BYTES - 1]), Ok(None));
        assert!(parse_reply(&[b'+'; MAX_LINE_BYTES]).is_err());
    }
}
