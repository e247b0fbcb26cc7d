//! The input and output buffers of a connection. They grow as needed and never shrink.

use std::io::{self, Read, Write};

/// Initial size of an input buffer.
const INPUT_BYTES: usize = 16 * 1024;

/// Received bytes.
#[derive(Debug)]
pub(super) struct InputBuffer {
    bytes: Vec<u8>,
    /// Offset of the first unread byte.
    read: usize,
    /// Offset of the end of the received bytes.
    filled_bytes: usize,
}

/// The state of a socket after a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadStatus {
    /// No bytes are available now.
    WouldBlock,
    /// All available bytes were read.
    Drained,
    /// More bytes may be available.
    More,
    /// The server has closed the connection.
    Closed,
}

impl InputBuffer {
    pub(super) fn new() -> InputBuffer {
        InputBuffer { bytes: vec![0; INPUT_BYTES], read: 0, filled_bytes: 0 }
    }

    /// Reads from the socket once, making space first if the buffer is full.
    pub(super) fn receive(&mut self, from: &mut impl Read) -> io::Result<ReadStatus> {
        if self.filled_bytes == self.bytes.len() {
            self.compact_or_grow();
        }
        match from.read(&mut self.bytes[self.filled_bytes..]) {
            Ok(0) => Ok(ReadStatus::Closed),
            Ok(count) => {
                self.filled_bytes += count;
                Ok(if self.filled_bytes == self.bytes.len() { ReadStatus::More } else { ReadStatus::Drained })
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(ReadStatus::WouldBlock),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(ReadStatus::More),
            Err(error) => Err(error),
        }
    }

    fn compact_or_grow(&mut self) {
        if self.read == 0 {
            self.bytes.resize(2 * self.bytes.len(), 0);
        } else {
            self.bytes.copy_within(self.read..self.filled_bytes, 0);
            self.filled_bytes -= self.read;
            self.read = 0;
        }
    }

    pub(super) fn unread(&self) -> &[u8] {
        &self.bytes[self.read..self.filled_bytes]
    }

    pub(super) fn consume(&mut self, count: usize) {
        self.read += count;
        if self.read == self.filled_bytes {
            self.clear();
        }
    }

    pub(super) fn clear(&mut self) {
        self.read = 0;
        self.filled_bytes = 0;
    }
}

/// Bytes to send.
#[derive(Debug, Default)]
pub(super) struct OutputBuffer {
    /// The codec appends to this directly.
    pub(super) bytes: Vec<u8>,
    sent: usize,
}

impl OutputBuffer {
    pub(super) fn unsent(&self) -> usize {
        self.bytes.len() - self.sent
    }

    /// Sends as many bytes as the socket accepts now.
    pub(super) fn send(&mut self, to: &mut impl Write) -> io::Result<()> {
        while self.sent < self.bytes.len() {
            match to.write(&self.bytes[self.sent..]) {
                Ok(count) => self.sent += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.clear();
        Ok(())
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.sent = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_grows_with_the_message() {
        let sent: Vec<u8> = (0..5 * INPUT_BYTES).map(|i| i as u8).collect();
        let mut from = &sent[..];
        let mut input = InputBuffer::new();
        let mut rounds = 0;
        while input.receive(&mut from).unwrap() != ReadStatus::Closed {
            rounds += 1;
        }
        assert_eq!(input.unread(), &sent[..]);
        assert!(rounds <= 5, "the buffer should double in size: {rounds}");

        input.consume(INPUT_BYTES);
        assert_eq!(input.unread(), &sent[INPUT_BYTES..]);
        input.consume(4 * INPUT_BYTES);
        assert!(input.unread().is_empty());
    }

    #[test]
    fn consumed_space_is_reused() {
        let mut input = InputBuffer::new();
        assert_eq!(input.receive(&mut &[1; INPUT_BYTES][..]).unwrap(), ReadStatus::More);
        input.consume(INPUT_BYTES - 1);
        assert_eq!(input.receive(&mut &[2; 2][..]).unwrap(), ReadStatus::Drained);
        assert_eq!((input.unread(), input.bytes.len()), (&[1, 2, 2][..], INPUT_BYTES));
    }

    /// Accepts two bytes, and then blocks once.
    struct SlowWriter(Vec<u8>);

    impl Write for SlowWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.0.len() % 4 == 2 {
                self.0.push(b'.');
                self.0.push(b'.');
                return Err(io::ErrorKind::WouldBlock.into());
            }
            let taken = bytes.len().min(2);
            self.0.extend_from_slice(&bytes[..taken]);
            Ok(taken)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn unsent_bytes_stay_in_order() {
        let mut output = OutputBuffer { bytes: b"abcd".to_vec(), sent: 0 };
        let mut slow = SlowWriter(vec![]);
        output.send(&mut slow).unwrap();
        assert_eq!(output.unsent(), 2);
        output.bytes.extend_from_slice(b"ef");
        while output.unsent() > 0 {
            output.send(&mut slow).unwrap();
        }
        assert_eq!(slow.0, b"ab..cd..ef");
        assert!(output.bytes.is_empty());
    }
}
