//! Decides whether a client has given up on its writes.
//!
//! While a node is paused, its clients time out and continue at other nodes. A write that they have left behind would
//! undo later ones if it ran afterwards. TCP reports a close and a half-close alike, so a hang-up alone means nothing:
//! a client has given up only if it hung up while it was waiting through a stall.

use std::os::fd::AsFd;
use std::time::Duration;

use nix::sys::socket::getsockopt;
use nix::{getsockopt_impl, libc, sockopt_impl};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{ioctl_fionread, retry_on_intr};
use sloop_replication::pause::{MIN_STALL, STUCK_AFTER};
use sloop_wire::message::{Request, ServerError};

/// With this many unread bytes, a socket's receive window may have been full. Linux starts with twice as much.
const FULL_WINDOW_BYTES: usize = 32 * 1_024;

/// How much too low [`input_age`] can be. It counts kernel ticks of up to 10 ms, and that count falls behind by up to
/// five while the CPU that keeps it does not run, as in a busy virtual machine.
pub const INPUT_AGE_ERROR: Duration = Duration::from_millis(60);

/// Whether the client of one connection has waited through a stall, and whether it is still there.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientStatus {
    presence: Presence,
    backlog: Option<Backlog>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Presence {
    #[default]
    Connected,
    /// It has closed or half-closed the connection.
    HungUp,
    /// It has been sent a response since. If it had closed the connection, that would have caused a reset.
    HalfClosed,
    GaveUp,
}

/// The requests that a connection has held through a stall.
#[derive(Clone, Copy, Debug)]
struct Backlog {
    /// The time that counts against their deadlines.
    waited: Duration,
    /// Bytes of them that are still in the socket.
    unread_bytes: usize,
    /// Whether all of them had arrived. Otherwise, flow control may have held some back at the client.
    is_complete: bool,
    has_responded: bool,
}

impl ClientStatus {
    /// Records that the connection's current requests have waited through a stall, of which `waited` counts against
    /// their deadlines.
    pub fn on_stall(&mut self, socket: impl AsFd, waited: Duration) {
        let unread_bytes = unread_bytes(socket);
        let is_complete = unread_bytes < FULL_WINDOW_BYTES;
        self.backlog = Some(Backlog { waited, unread_bytes, is_complete, has_responded: false });
        if self.presence == Presence::HungUp {
            self.presence = Presence::GaveUp;
        }
    }

    /// Records that bytes have been read. A client that continues after a response has left the stall behind.
    #[inline]
    pub fn on_input(&mut self, bytes: usize) {
        let Some(backlog) = &mut self.backlog else { return };
        let is_past_backlog = bytes > backlog.unread_bytes;
        backlog.unread_bytes = backlog.unread_bytes.saturating_sub(bytes);
        if is_past_backlog && backlog.has_responded {
            self.backlog = None;
        } else if is_past_backlog && backlog.is_complete {
            backlog.waited = Duration::ZERO;
        }
    }

    /// Records that a response has been sent.
    #[inline]
    pub fn on_output(&mut self) {
        if self.presence == Presence::HungUp {
            self.presence = Presence::HalfClosed;
        }
        if let Some(backlog) = &mut self.backlog {
            backlog.has_responded = true;
        }
    }

    /// Records that the client has shut down its side, or that the connection has failed.
    pub fn on_hang_up(&mut self) {
        let has_waited = self.backlog.is_some_and(|backlog| !backlog.has_responded);
        self.presence = match self.presence {
            Presence::Connected if has_waited => Presence::GaveUp,
            Presence::Connected => Presence::HungUp,
            known => known,
        };
    }

    /// Records that the connection is closed, so that the client cannot get any more responses.
    pub fn on_close(&mut self) {
        if self.presence == Presence::HalfClosed {
            self.presence = Presence::Connected;
        }
        self.on_hang_up();
    }

    /// Returns whether the client has closed or half-closed the connection.
    pub fn has_hung_up(&self) -> bool {
        self.presence != Presence::Connected
    }

    /// Returns whether the client has given up on a write that has been in progress for `age`.
    #[inline]
    pub fn has_given_up(&self, age: Duration) -> bool {
        self.presence == Presence::GaveUp || (self.presence == Presence::HungUp && age >= STUCK_AFTER)
    }

    /// Returns how long the connection's current requests have waited through a stall.
    #[inline]
    pub fn waited(&self) -> Duration {
        self.backlog.map_or(Duration::ZERO, |backlog| backlog.waited)
    }

    /// Checks whether a write may still start. `age` is the time for which this node has been retrying it.
    ///
    /// # Errors
    /// [`ServerError::TooLate`] if the client has given up, or the write's deadline has passed during a stall.
    #[inline]
    pub fn check(&mut self, socket: impl AsFd, write: &Request, age: Duration) -> Result<(), ServerError> {
        // The hang-up follows the last byte of a large write, so the caller cannot have seen it yet.
        if self.backlog.is_some_and(|backlog| !backlog.has_responded) && has_hung_up(socket) {
            self.on_hang_up();
        }
        let waited = self.waited();
        if self.presence == Presence::GaveUp || (self.presence == Presence::HungUp && age >= MIN_STALL) {
            let waited_ms = u32::try_from(waited.max(age).max(MIN_STALL).as_millis()).unwrap_or(u32::MAX);
            return Err(ServerError::TooLate { waited_ms });
        }
        write.time_left(waited).map(|_| ())
    }
}

/// Returns whether the remote end has shut down its side or reset the connection, even if there is unread input.
pub fn has_hung_up(socket: impl AsFd) -> bool {
    retry_on_intr(|| poll(&mut [PollFd::new(&socket, PollFlags::RDHUP)], Some(&Timespec::default()))) == Ok(1)
}

/// Returns the number of bytes that a socket has received, and that have not been read.
pub fn unread_bytes(socket: impl AsFd) -> usize {
    ioctl_fionread(socket).unwrap_or(0) as usize
}

/// Returns how long ago data last arrived on a TCP socket, or zero if the kernel does not tell.
pub fn input_age(socket: impl AsFd) -> Duration {
    // The start of `struct tcp_info`, up to `tcpi_last_data_recv`. Its full size depends on the kernel.
    sockopt_impl!(TcpInfo, GetOnly, libc::IPPROTO_TCP, libc::TCP_INFO, [u32; 14]);
    getsockopt(&socket, TcpInfo).map_or(Duration::ZERO, |[.., ms]| Duration::from_millis(ms.into()))
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::{CoreId, Key};

    use super::*;
    use crate::fixtures::{accepted, key_of, put, wait_for};

    #[test]
    fn old_write_gets_no_further_attempt_after_a_hang_up() {
        let (mut status, (_client, server)) = (ClientStatus::default(), accepted());
        let write = Request::Put(put(Key::new("=a").unwrap(), "v"));
        status.on_hang_up();
        let may_start = [Duration::ZERO, MIN_STALL].map(|age| status.check(&server.socket, &write, age).is_ok());
        assert_eq!(may_start, [true, false]);
    }

    #[test]
    fn hang_up_during_stall_is_final() {
        let mut status = ClientStatus::default();
        status.on_stall(accepted().1.socket, Duration::ZERO);
        assert!(!status.has_given_up(Duration::MAX), "it is still connected");
        status.on_hang_up();
        status.on_output();
        assert!(status.has_given_up(Duration::ZERO));
    }

    #[test]
    fn half_closed_client_waits_until_its_connection_fails() {
        let mut status = ClientStatus::default();
        status.on_hang_up();
        assert!(!status.has_given_up(STUCK_AFTER / 2) && status.has_given_up(STUCK_AFTER));
        status.on_output();
        status.on_stall(accepted().1.socket, Duration::ZERO);
        status.on_hang_up();
        assert!(!status.has_given_up(Duration::MAX));
        status.on_close();
        assert!(status.has_given_up(Duration::ZERO));
    }

    #[test]
    fn write_sent_after_a_stall_has_not_waited() {
        let (mut client, server) = accepted();
        client.write(b"12345");
        wait_for(&[(&server.socket, PollFlags::IN)]);
        let mut status = ClientStatus::default();
        status.on_stall(&server.socket, MIN_STALL);
        status.on_input(5);
        assert_eq!(status.waited(), MIN_STALL);
        status.on_input(1);
        assert_eq!(status.waited(), Duration::ZERO);
    }

    #[test]
    fn stall_counts_against_deadlines_until_new_input_follows_a_response() {
        let (mut client, server) = accepted();
        client.write(b"12345");
        wait_for(&[(&server.socket, PollFlags::IN)]);
        let write = Request::Put(put(key_of(CoreId(0)), "v"));
        let mut status = ClientStatus::default();
        status.on_stall(&server.socket, write.timeout());
        status.on_input(2);
        status.on_output();
        status.on_input(3);
        assert!(matches!(status.check(&server.socket, &write, Duration::ZERO), Err(ServerError::TooLate { .. })));
        status.on_input(1);
        assert_eq!(status.check(&server.socket, &write, Duration::ZERO), Ok(()));
    }
}
