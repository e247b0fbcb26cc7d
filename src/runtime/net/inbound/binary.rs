//! The binary protocol of clients.

use std::cell::RefCell;
use std::time::Duration;

use sloop_replication::admission::queueing_delay::QueueingDelay;
use sloop_wire::frame::CorrelationId;
use sloop_wire::handshake::Features;
use sloop_wire::message::ClientResponse;
use sloop_wire::request::decode_request;
use sloop_wire::response::encode_response;
use sloop_wire::transfer::{UploadTracker, encode_progress, partial_frame};
use sloop_wire::types::Instant;

use super::{Connection, Disconnect, Polled, Protocol, ReceivedRequest};
use crate::net::auth::TokenHash;

/// The state of a connection that speaks the binary protocol.
#[derive(Debug)]
pub struct Binary {
    pub(super) token: TokenHash,
    features: Features,
    delay: RefCell<QueueingDelay>,
    /// `None` unless the client has asked for progress reports.
    uploads: Option<Box<RefCell<UploadTracker>>>,
}

/// What travels with a request until its response: its id, and the memory that is reserved for it.
#[derive(Clone, Copy, Debug)]
pub struct RequestTag {
    pub id: CorrelationId,
    reserved_bytes: usize,
}

impl From<CorrelationId> for RequestTag {
    fn from(id: CorrelationId) -> RequestTag {
        RequestTag { id, reserved_bytes: 0 }
    }
}

impl Binary {
    pub(super) fn new(token: TokenHash, features: Features) -> Binary {
        Binary {
            token,
            features,
            delay: RefCell::default(),
            uploads: features.contains(Features::PROGRESS).then(Box::default),
        }
    }

    pub(super) fn queueing_delay(&self, now: Instant, sent_at_ms: u32) -> Duration {
        let delay = self.delay.borrow_mut().measure(now, sent_at_ms);
        self.uploads.as_ref().map_or(delay, |uploads| uploads.borrow().exclude_transfers(now, delay))
    }

    /// Decodes the next request, which takes over the connection's reservation. Fails if framing is lost.
    #[inline]
    pub fn poll(&self, connection: &Connection, now: Instant) -> Result<Polled, Disconnect> {
        let mut polled = connection
            .next_frame(now, |frame| Ok(Box::new(ReceivedRequest::Binary(frame.id.into(), decode_request(frame)?))))?;
        if matches!(polled, Polled::NeedsInput) {
            return Ok(polled);
        }
        if let Some(uploads) = &self.uploads {
            uploads.borrow_mut().on_complete_frame(now);
        }
        if let bytes @ 1.. = connection.set_reservation(0) {
            if let Polled::Request(received) = &mut polled
                && let ReceivedRequest::Binary(tag, _) = &mut **received
            {
                tag.reserved_bytes = bytes;
                connection.kept_reservations.update(|kept| kept + bytes);
            } else {
                connection.finish_reservation(bytes);
            }
        }
        Ok(polled)
    }
}

impl Connection {
    /// Buffers a progress report if a request is arriving slowly, and returns its size in bytes, or 0 if none is due.
    #[inline]
    pub fn report_upload_progress(&self, now: Instant) -> usize {
        if let Protocol::Binary(Binary { uploads: Some(uploads), .. }) = &self.protocol
            && self.read_bytes.get() > 0
            && let Some((id, _)) = self.stream.read_incoming(|input| partial_frame(input))
            && uploads.borrow_mut().on_partial_frame(now)
        {
            return self.stream.enqueue(|out| encode_progress(out, id));
        }
        0
    }

    /// Appends a response to the send buffer, and returns its size in bytes, or 0 if the connection is closed.
    #[inline]
    pub fn respond_to_client(&self, tag: RequestTag, response: &ClientResponse) -> usize {
        let substitute = match &self.protocol {
            Protocol::Binary(Binary { features, .. }) if !features.contains(Features::ALL_REPLIES) => {
                features.replace_unreadable(response)
            }
            _ => None,
        };
        let response = substitute.as_ref().unwrap_or(response);
        let bytes = self.complete_request(tag.id, |out| encode_response(out, tag.id, response));
        self.finish_kept_reservation(tag);
        self.record_response_bytes(bytes);
        bytes
    }

    #[inline]
    pub(super) fn finish_kept_reservation(&self, tag: RequestTag) {
        if tag.reserved_bytes > 0 {
            self.kept_reservations.update(|kept| kept - tag.reserved_bytes);
            self.finish_reservation(tag.reserved_bytes);
            // Sending the response resumes the connection, and the next read releases the memory.
            self.is_paused.set(true);
        }
    }
}
