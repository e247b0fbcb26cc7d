//! Compresses the blocks of a backup on several threads, and writes them in order.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::thread;

use flate2::{Compression, GzBuilder};

/// Maximum number of threads. That many compress faster than one thread encodes lines.
const MAX_THREADS: usize = 4;

/// Uncompressed size of the pending blocks above which the caller waits for the oldest, in bytes.
const MAX_PENDING_BYTES: usize = 8 * 1024 * 1024;

/// A block with its header, and where its gzip member goes.
type Job = (GzBuilder, Vec<u8>, flume::Sender<io::Result<Vec<u8>>>);

/// Writes gzip members. Its threads exit when it is dropped.
pub(super) struct Compressor<W> {
    out: W,
    /// The queue of the threads, which start with the first block.
    jobs: Option<flume::Sender<Job>>,
    /// The blocks that have not been written, oldest first, with their uncompressed sizes.
    pending: VecDeque<(flume::Receiver<io::Result<Vec<u8>>>, usize)>,
    pending_bytes: usize,
}

impl<W: Write> Compressor<W> {
    pub(super) fn new(out: W) -> Compressor<W> {
        Compressor { out, jobs: None, pending: VecDeque::new(), pending_bytes: 0 }
    }

    /// Starts to compress a block, and writes the earlier ones that are ready.
    pub(super) fn push(&mut self, header: GzBuilder, block: Vec<u8>) -> io::Result<()> {
        let jobs = match &self.jobs {
            Some(jobs) => jobs,
            None => self.jobs.insert(start_threads()?),
        };
        let (done, member) = flume::bounded(1);
        self.pending_bytes += block.len();
        self.pending.push_back((member, block.len()));
        jobs.send((header, block, done)).map_err(|_| io::Error::other("the compression has stopped"))?;
        self.write_until(MAX_PENDING_BYTES)
    }

    /// Writes all blocks.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.write_until(0)
    }

    /// Writes and flushes the blocks that are ready, and waits for more until less than `max_bytes` are pending.
    fn write_until(&mut self, max_bytes: usize) -> io::Result<()> {
        while let Some((member, bytes)) =
            self.pending.pop_front_if(|(member, _)| self.pending_bytes >= max_bytes || !member.is_empty())
        {
            self.pending_bytes -= bytes;
            self.out.write_all(&member.recv().map_err(io::Error::other)??)?;
            self.out.flush()?;
        }
        Ok(())
    }
}

fn start_threads() -> io::Result<flume::Sender<Job>> {
    let (jobs, queue) = flume::unbounded::<Job>();
    for _ in 0..thread::available_parallelism().map_or(1, NonZeroUsize::get).min(MAX_THREADS) {
        let queue = queue.clone();
        thread::Builder::new().name("compress".to_owned()).spawn(move || {
            for (header, block, done) in queue {
                // The send fails only if the backup has failed.
                let _ = done.send(compress(header, &block));
            }
        })?;
    }
    Ok(jobs)
}

fn compress(header: GzBuilder, block: &[u8]) -> io::Result<Vec<u8>> {
    // Level 1 may use fixed Huffman codes, which cannot undo the overhead of base64.
    let mut encoder = header.write(Vec::new(), Compression::new(2));
    encoder.write_all(block)?;
    encoder.finish()
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::MultiGzDecoder;

    use super::*;

    #[test]
    fn blocks_are_written_in_order_with_bounded_memory() {
        let mut compressor = Compressor::new(Vec::new());
        let blocks = Vec::from_iter((0..40).map(|i| vec![i; if i % 4 == 0 { 1_000_000 } else { 10 }]));
        for block in &blocks {
            compressor.push(GzBuilder::new(), block.clone()).unwrap();
            assert!(compressor.pending_bytes < MAX_PENDING_BYTES);
        }
        compressor.flush().unwrap();
        let mut bytes = vec![];
        MultiGzDecoder::new(&compressor.out[..]).read_to_end(&mut bytes).unwrap();
        assert!(bytes == blocks.concat());
    }
}
