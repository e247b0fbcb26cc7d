//! The compression of a backup: a series of gzip members (RFC 1952), here called blocks, each with whole lines.
//!
//! Any gzip tool reads them as one file. Each block has its own checksum, so a restore from a stream, which cannot be
//! verified in advance, still never writes a corrupt value.
//!
//! The extra field in the gzip header of the first block names the cluster. If that is corrupt, the backup seems to be
//! another cluster's, which does no harm. In a backup of sloop 0.4, the header may have a comment, which starts with
//! its own CRC-32, because that of the block does not cover it.

use std::io::{self, BufRead, BufReader, Cursor, Read, Write};
use std::mem;

use flate2::bufread::GzDecoder;
use flate2::{Crc, GzBuilder};
use sloop_client::ClusterId;

use super::compressor::Compressor;
use crate::data::dump_reader::MAX_LINE_BYTES;

/// The uncompressed size at which a block ends. It exceeds this by at most one line.
const BLOCK_BYTES: usize = 256 * 1024;

const MAX_BLOCK_BYTES: u64 = BLOCK_BYTES as u64 + MAX_LINE_BYTES;

/// The ID and the length of the subfield that holds the cluster's ID.
const CLUSTER_SUBFIELD: [u8; 4] = [b'S', b'C', 16, 0];

pub(super) struct BlockWriter<W> {
    out: Compressor<W>,
    block: Vec<u8>,
    /// The cluster that the next block names.
    pub(super) cluster: Option<ClusterId>,
}

impl<W: Write> BlockWriter<W> {
    pub(super) fn new(out: W) -> BlockWriter<W> {
        BlockWriter { out: Compressor::new(out), block: vec![], cluster: None }
    }

    pub(super) fn line(&mut self, text: &str) -> io::Result<()> {
        if self.block.len() >= BLOCK_BYTES {
            self.end_block()?;
        }
        writeln!(self.block, "{text}")
    }

    /// Writes and flushes the buffered lines.
    pub(super) fn finish_block(&mut self) -> io::Result<()> {
        self.end_block()?;
        self.out.flush()
    }

    fn end_block(&mut self) -> io::Result<()> {
        let mut builder = GzBuilder::new();
        if let Some(cluster) = self.cluster.take() {
            builder = builder.extra([&CLUSTER_SUBFIELD[..], &cluster.0.to_be_bytes()].concat());
        }
        self.out.push(builder, mem::take(&mut self.block))
    }
}

/// Decompresses a backup, and returns only bytes whose checksum it has verified.
pub(super) struct BlockReader<R> {
    input: BufReader<R>,
    block: Cursor<Vec<u8>>,
    comment: Option<String>,
    /// The cluster that the backup is of, unless it is from before sloop 0.5.
    pub(super) cluster: Option<ClusterId>,
}

impl<R: Read> BlockReader<R> {
    pub(super) fn new(input: R) -> BlockReader<R> {
        BlockReader { input: BufReader::new(input), block: Cursor::default(), comment: None, cluster: None }
    }

    /// Returns the comment of the current block, unless it is corrupt.
    pub(super) fn comment(&self) -> Option<&str> {
        let stored = self.comment.as_deref()?;
        let (_, comment) = stored.split_once(' ')?;
        (with_checksum(comment) == stored).then_some(comment)
    }
}

impl<R: Read> Read for BlockReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.block.fill_buf()?.is_empty() && !self.input.fill_buf()?.is_empty() {
            let mut block = vec![];
            let mut decoder = GzDecoder::new(&mut self.input);
            let comment = decoder.header().and_then(|header| header.comment());
            self.comment = comment.map(|bytes| String::from_utf8_lossy(bytes).into_owned());
            self.cluster = self.cluster.or(decoder.header().and_then(|header| parse_cluster(header.extra()?)));
            let read = decoder.by_ref().take(MAX_BLOCK_BYTES + 1).read_to_end(&mut block);
            read.map_err(|error| io::Error::other(format!("truncated, corrupt or not a backup: {error}")))?;
            if block.len() as u64 > MAX_BLOCK_BYTES {
                return Err(io::Error::other("a block is too large: decompress the file, and use `sloop load`"));
            }
            self.block = Cursor::new(block);
        }
        self.block.read(buffer)
    }
}

fn parse_cluster(extra: &[u8]) -> Option<ClusterId> {
    Some(ClusterId(u128::from_be_bytes(extra.strip_prefix(&CLUSTER_SUBFIELD)?.try_into().ok()?)))
}

fn with_checksum(comment: &str) -> String {
    let mut crc = Crc::new();
    crc.update(comment.as_bytes());
    format!("{:08x} {comment}", crc.sum())
}
