//! The compression of a backup: a series of gzip members (RFC 1952), here called blocks, each with whole lines.
//!
//! Any gzip tool reads them as one file. Each block has its own checksum, so a restore from a stream, which cannot be
//! verified in advance, still never writes a corrupt value.

use std::io::{self, BufRead, BufReader, Cursor, Read, Write};

use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;

use crate::data::load::MAX_LINE_BYTES;

/// The uncompressed size at which a block ends. It exceeds this by at most one line.
const BLOCK_BYTES: usize = 256 * 1024;

const MAX_BLOCK_BYTES: u64 = BLOCK_BYTES as u64 + MAX_LINE_BYTES;

pub(super) struct BlockWriter<W> {
    out: W,
    block: Vec<u8>,
}

impl<W: Write> BlockWriter<W> {
    pub(super) fn new(out: W) -> BlockWriter<W> {
        BlockWriter { out, block: vec![] }
    }

    pub(super) fn line(&mut self, text: &str) -> io::Result<()> {
        if self.block.len() >= BLOCK_BYTES {
            self.finish_block()?;
        }
        writeln!(self.block, "{text}")
    }

    /// Writes and flushes the buffered lines.
    pub(super) fn finish_block(&mut self) -> io::Result<()> {
        // Level 1 may use fixed Huffman codes, which cannot undo the overhead of base64.
        let mut encoder = GzEncoder::new(&mut self.out, Compression::new(2));
        encoder.write_all(&self.block)?;
        self.block.clear();
        encoder.finish()?.flush()
    }
}

/// Decompresses a backup, and returns only bytes whose checksum it has verified.
pub(super) struct BlockReader<R> {
    input: BufReader<R>,
    block: Cursor<Vec<u8>>,
}

impl<R: Read> BlockReader<R> {
    pub(super) fn new(input: R) -> BlockReader<R> {
        BlockReader { input: BufReader::new(input), block: Cursor::default() }
    }
}

impl<R: Read> Read for BlockReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.block.fill_buf()?.is_empty() && !self.input.fill_buf()?.is_empty() {
            let mut block = vec![];
            let read = GzDecoder::new(&mut self.input).take(MAX_BLOCK_BYTES + 1).read_to_end(&mut block);
            read.map_err(|error| io::Error::other(format!("truncated, corrupt or not a backup: {error}")))?;
            if block.len() as u64 > MAX_BLOCK_BYTES {
                return Err(io::Error::other("a block is too large: decompress the file, and use `sloop load`"));
            }
            self.block = Cursor::new(block);
        }
        self.block.read(buffer)
    }
}
