//! Frames that take a long time to cross a slow link.
//!
//! Timeouts should detect a node that makes no progress, so the time during which a frame keeps arriving does not count
//! towards them. A client can watch a response arrive, but it cannot watch its own request leave, because socket
//! buffers and proxies hide megabytes. With [`Features::PROGRESS`](crate::handshake::Features::PROGRESS), the node
//! therefore reports that a request is still arriving, and both sides exclude the same time from their timeouts.

use std::mem;
use std::time::Duration;

use bytes::{BufMut, BytesMut};

use crate::frame::{CorrelationId, FRAME_HEADER_BYTES, Frame, put_frame};
use crate::types::Instant;

/// Requests and responses above this size may need noticeable time to cross a slow link.
pub const LARGE_FRAME_BYTES: usize = 16 * 1024;

/// The frame kind of a progress report. It has no body, and its id is that of the request.
const PROGRESS: u8 = 0x8c;

/// Minimum interval between progress reports. A request that arrives within this time causes none.
const REPORT_INTERVAL: Duration = Duration::from_millis(20);

/// Bounds on how long a transfer may pause before it counts as stalled. The lower one is TCP's minimum retransmission
/// timeout.
const MIN_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// Appends a report that more of request `id` has arrived.
pub fn encode_progress(out: &mut BytesMut, id: CorrelationId) {
    put_frame(out, id, |out| out.put_u8(PROGRESS));
}

/// Returns whether a frame is a progress report rather than a response.
#[inline]
pub fn is_progress(frame: &Frame<'_>) -> bool {
    frame.kind == PROGRESS
}

/// Returns the id and the full size in bytes of the frame at the start of `buffer`, if its header has arrived but not
/// all of its body.
#[inline]
pub fn partial_frame(buffer: &[u8]) -> Option<(CorrelationId, usize)> {
    let &[l0, l1, l2, l3, id @ .., _kind] = buffer.first_chunk::<FRAME_HEADER_BYTES>()?;
    let bytes = (u32::from_le_bytes([l0, l1, l2, l3]) as usize).saturating_add(size_of::<u32>());
    (buffer.len() < bytes).then_some((CorrelationId(u64::from_le_bytes(id)), bytes))
}

/// A frame that is crossing the network.
#[derive(Clone, Copy, Debug)]
pub struct Transfer {
    started_at: Instant,
    progress_at: Instant,
}

impl Transfer {
    /// Starts a transfer at its first sign of progress.
    pub fn new(now: Instant) -> Transfer {
        Transfer { started_at: now, progress_at: now }
    }

    /// Records progress.
    pub fn advance(&mut self, now: Instant) {
        self.progress_at = now;
    }

    /// Returns how much of the time since the last progress counts as part of the transfer. The rest is a stall.
    ///
    /// A lost packet holds up the stream until its copy has passed the queues on the path, which the transfer itself
    /// fills. A transfer may therefore pause for longer the longer it has run, and on a fast network it may not pause
    /// for long.
    pub fn time_since_progress(&self, now: Instant) -> Duration {
        let max_pause = (MIN_PAUSE + self.progress_at.since(self.started_at)).min(MAX_PAUSE);
        now.since(self.progress_at).min(max_pause)
    }

    /// Returns whether the transfer has paused for too long.
    pub fn is_stalled(&self, now: Instant) -> bool {
        self.time_since_progress(now) < now.since(self.progress_at)
    }
}

/// A node's view of the slow requests on one connection. It decides when to report progress, and how much of a
/// request's time in transit was spent on transfers.
#[derive(Clone, Copy, Debug, Default)]
pub struct UploadTracker {
    frame: IncomingFrame,
    /// The latest period during which slow requests were arriving back to back.
    busy_from: Instant,
    busy_until: Instant,
    /// The total of the stalls in that period.
    stalled: Duration,
    /// When the last of those stalls ended.
    stalled_until: Instant,
    /// When a request was last seen to take longer than [`REPORT_INTERVAL`].
    slow_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default)]
enum IncomingFrame {
    #[default]
    None,
    Unreported {
        since: Instant,
    },
    Reported(Transfer),
}

impl UploadTracker {
    /// Records that bytes have arrived, and that the current frame is still incomplete. Returns whether to send a
    /// progress report.
    pub fn on_partial_frame(&mut self, now: Instant) -> bool {
        let transfer = match self.frame {
            IncomingFrame::None if self.slow_at.is_some_and(|slow_at| now.since(slow_at) <= MIN_PAUSE) => {
                Transfer::new(now)
            }
            IncomingFrame::None => {
                self.frame = IncomingFrame::Unreported { since: now };
                return false;
            }
            IncomingFrame::Unreported { since } if now.since(since) >= REPORT_INTERVAL => {
                *self = UploadTracker { busy_from: now, slow_at: Some(now), ..UploadTracker::default() };
                Transfer::new(now)
            }
            IncomingFrame::Reported(transfer) if now.since(transfer.progress_at) >= REPORT_INTERVAL => {
                self.advance(now, transfer)
            }
            IncomingFrame::Unreported { .. } | IncomingFrame::Reported(_) => return false,
        };
        self.frame = IncomingFrame::Reported(transfer);
        self.busy_until = now;
        true
    }

    /// Records that a frame is complete.
    #[inline]
    pub fn on_complete_frame(&mut self, now: Instant) {
        if let IncomingFrame::Reported(transfer) = mem::take(&mut self.frame) {
            self.advance(now, transfer);
        }
    }

    fn advance(&mut self, now: Instant, mut transfer: Transfer) -> Transfer {
        if transfer.is_stalled(now) {
            self.stalled += now.since(transfer.progress_at) - transfer.time_since_progress(now);
            self.stalled_until = now;
        }
        self.busy_until = now;
        if now.since(transfer.started_at) >= REPORT_INTERVAL {
            self.slow_at = Some(now);
        }
        transfer.advance(now);
        transfer
    }

    /// Takes the time that a request has spent `in_transit` until `now`, and subtracts the time during which it, or a
    /// request ahead of it, was being transferred.
    #[inline]
    pub fn exclude_transfers(&self, now: Instant, in_transit: Duration) -> Duration {
        if self.slow_at.is_none() {
            return in_transit;
        }
        let sent_at = now.saturating_sub(in_transit);
        let overlap = self.busy_until.since(self.busy_from.max(sent_at));
        // Stalls that ended before the request was sent have not delayed it.
        let stalled = self.stalled.min(self.stalled_until.since(sent_at));
        in_transit.saturating_sub(overlap.saturating_sub(stalled))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Instant {
        Instant(1_000 * ms)
    }

    /// Receives a frame in pieces, 10 ms apart, and returns the number of progress reports.
    fn receive(tracker: &mut UploadTracker, from_ms: u64, until_ms: u64) -> usize {
        (from_ms..until_ms).step_by(10).filter(|ms| tracker.on_partial_frame(at(*ms))).count()
    }

    fn delay_ms(tracker: &UploadTracker, sent_ms: u64, now_ms: u64) -> u128 {
        tracker.exclude_transfers(at(now_ms), Duration::from_millis(now_ms - sent_ms)).as_millis()
    }

    #[test]
    fn partial_frame_needs_header_and_missing_bytes() {
        let mut frame = BytesMut::new();
        put_frame(&mut frame, CorrelationId(7), |out| out.put_slice(&[1; 10]));
        let found = [12, 13, 21, 22].map(|bytes| partial_frame(&frame[..bytes]));
        assert_eq!(found, [None, Some((CorrelationId(7), 22)), Some((CorrelationId(7), 22)), None]);
    }

    #[test]
    fn fast_frames_are_neither_reported_nor_excluded() {
        let mut tracker = UploadTracker::default();
        for start in [0, 20, 40] {
            assert_eq!(receive(&mut tracker, start, start + 20), 0);
            tracker.on_complete_frame(at(start + 20));
        }
        assert_eq!(delay_ms(&tracker, 0, 60), 60);
    }

    #[test]
    fn consecutive_slow_frames_are_excluded() {
        let mut tracker = UploadTracker::default();
        assert_eq!(receive(&mut tracker, 0, 10_000), 499);
        tracker.on_complete_frame(at(10_000));
        assert_eq!(receive(&mut tracker, 10_010, 20_000), 500);
        tracker.on_complete_frame(at(20_000));
        assert_eq!(delay_ms(&tracker, 0, 20_000), 20, "only the time before the first report counts");
        assert_eq!(delay_ms(&tracker, 15_000, 20_003), 3, "this request was sent behind them");
        assert_eq!(delay_ms(&tracker, 21_000, 21_700), 700, "this one was sent afterwards");
    }

    #[test]
    fn pause_before_a_transfer_is_not_excluded() {
        let mut tracker = UploadTracker::default();
        receive(&mut tracker, 3_000, 9_000);
        tracker.on_complete_frame(at(9_000));
        assert_eq!(delay_ms(&tracker, 0, 9_000), 3_020);
    }

    #[test]
    fn stall_does_not_delay_later_requests() {
        let mut tracker = UploadTracker::default();
        receive(&mut tracker, 0, 100);
        receive(&mut tracker, 3_000, 4_000);
        tracker.on_complete_frame(at(4_000));
        receive(&mut tracker, 4_010, 9_000);
        tracker.on_complete_frame(at(9_000));
        assert_eq!(delay_ms(&tracker, 4_000, 9_000), 0);
    }

    #[test]
    fn stall_during_a_transfer_is_not_excluded() {
        for (moving_ms, excluded_pause_ms) in [(0, 200), (1_000, 1_200), (20_000, 5_000)] {
            let mut tracker = UploadTracker::default();
            let paused_at = 20 + moving_ms;
            receive(&mut tracker, 0, paused_at + 1);
            let now = paused_at + 8_000;
            tracker.on_complete_frame(at(now));
            assert_eq!(delay_ms(&tracker, paused_at, now), 8_000 - excluded_pause_ms);
        }
    }
}
