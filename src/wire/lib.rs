//! The binary protocol of sloop: keys, requests, responses, partitioning, and their encoding.
//!
//! Clients and nodes share this crate, which does no I/O. Applications use it through `sloop-client`.
//!
//! All integers are little-endian, and those that clients decode have a fixed width. `docs/reference/protocol.md`
//! specifies the format for clients in other languages. Decoders check every length against its limit and against the
//! remaining input before they allocate, and reject invalid input with a [`DecodeError`].

pub mod limits;
pub mod backoff;
pub mod timeouts;
pub mod duration;
pub mod types;
pub mod ring;
pub mod quorum;
pub mod message;
pub mod pager;
pub mod codec;
pub mod frame;
pub mod transfer;
pub mod handshake;
pub mod condition;
pub mod request;
pub mod response;
pub mod error;
pub mod ring_map;

pub use codec::{DecodeError, Reader};
pub use frame::{CorrelationId, Frame, frame_len, next_frame, reserve_frame};
pub use handshake::{Handshake, HandshakeReply, Welcome};
pub use request::{decode_request, encode_request};
pub use response::{Peek, decode_response, encode_response, peek};
