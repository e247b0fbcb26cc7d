//! SCAN, KEYS, DBSIZE, FLUSHDB and FLUSHALL, which list the keys of one partition after the other.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::message::{Change, Edit, Get, ListKeys, Outcome, Page, Reply, Request, RequestOptions};
use sloop_wire::pager::{Cursor, Pager};
use sloop_wire::request::MAX_PAGE_LIMIT;
use sloop_wire::response::key_bytes;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use crate::database::{Pattern, put_keys, put_scan};
use crate::error::Error;
use crate::reply::{OK, put_integer};
use crate::value::ValueType;

/// What a listing does with the keys that match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// Return those of whole partitions, from partition `cursor` on, until `count` keys have been listed.
    Scan {
        cursor: u64,
        count: usize,
        value_type: Option<ValueType>,
    },
    Keys,
    Count,
    Delete,
}

/// A listing in progress. It is complete when it has no next request, and none is in flight.
#[derive(Debug)]
pub(super) struct Listing {
    goal: Goal,
    patterns: Vec<Pattern>,
    prefix: Bytes,
    pager: Pager<Error>,
    requested_pages: usize,
    taken_pages: usize,
    listed_keys: usize,
    /// The keys that are yet to be returned or deleted.
    keys: Vec<Key>,
    /// The keys whose type is unknown, and how many of them are being read. Outcomes arrive in order.
    untyped: VecDeque<Key>,
    reads: usize,
    key_bytes: usize,
    /// Bytes of the keys in the pages that the pager holds.
    prefetched_bytes: usize,
    /// Set when the listing stops before the last partition.
    end: Option<Result<(), Error>>,
}

impl Listing {
    /// Starts to list the keys that match any of the patterns, in one pass.
    pub(super) fn new(ring: Ring, goal: Goal, patterns: Vec<Pattern>) -> Listing {
        let prefix = patterns.iter().map(Pattern::prefix).reduce(common_prefix).unwrap_or_default();
        let first = if let Goal::Scan { cursor, .. } = goal { u16::try_from(cursor).unwrap_or(u16::MAX) } else { 0 };
        Listing {
            goal,
            patterns,
            pager: Pager::new(Cursor::start(ring, &prefix).skip_to(first)),
            prefix,
            requested_pages: 0,
            taken_pages: 0,
            listed_keys: 0,
            keys: Vec::new(),
            untyped: VecDeque::new(),
            reads: 0,
            key_bytes: 0,
            prefetched_bytes: 0,
            end: None,
        }
    }

    pub(super) fn next_request(&mut self) -> Option<Request> {
        while self.end.is_none() {
            if self.goal == Goal::Delete
                && let Some(key) = self.keys.pop()
            {
                return Some(Request::Edit(Edit::new(key, Change::Delete)));
            }
            match self.pager.take() {
                Some(Ok(page)) => self.add(page),
                Some(Err(error)) => self.fail(error),
                // A SCAN often needs only one page, so prefetching starts slowly.
                None if self.requested_pages > 2 * self.taken_pages => break,
                None => {
                    let Some((partition, after)) = self.pager.next_request() else { break };
                    let prefix = self.prefix.clone();
                    self.requested_pages += 1;
                    let options = RequestOptions { strict: self.goal == Goal::Delete, ..RequestOptions::default() };
                    let first = ListKeys::new(partition, prefix, MAX_PAGE_LIMIT);
                    return Some(Request::ListKeys(ListKeys { after, options, ..first }));
                }
            }
        }
        let key = self.untyped.get(self.reads)?;
        self.reads += 1;
        Some(Request::Get(Get::new(key.clone())))
    }

    pub(super) fn on_outcome(&mut self, partition: Option<Partition>, outcome: Outcome) {
        self.prefetched_bytes += key_bytes(&outcome);
        match (partition, outcome) {
            (Some(partition), Ok(Reply::Keys(page))) => self.pager.on_result(partition, Ok(page)),
            // This fails the listing only if the page turns out to be needed.
            (Some(partition), Err(error)) => {
                self.pager.on_result(partition, Err(Error::from_server(&error, false)));
            }
            (_, Ok(Reply::Read(found))) => {
                let (Some(key), Goal::Scan { value_type, .. }) = (self.untyped.pop_front(), self.goal) else { return };
                self.reads -= 1;
                if found.siblings.first().map(|found| ValueType::of(&found.value)) == value_type {
                    self.keys.push(key);
                }
            }
            (_, Err(error)) => self.fail(Error::from_server(&error, self.goal == Goal::Delete)),
            (_, Ok(_)) => {}
        }
    }

    fn add(&mut self, page: Page) {
        self.taken_pages += 1;
        self.prefetched_bytes -= page.keys.iter().map(|key| key.as_bytes().len()).sum::<usize>();
        if self.goal == Goal::Delete {
            // The keys of the previous page are in the pipeline by now.
            self.key_bytes = 0;
        }
        self.listed_keys += page.keys.len();
        for key in page.keys {
            if self.goal != Goal::Count && self.patterns.iter().any(|pattern| pattern.matches(&key)) {
                self.key_bytes += size_of::<Key>() + key.as_bytes().len();
                match self.goal {
                    Goal::Scan { value_type: Some(_), .. } => self.untyped.push_back(key),
                    _ => self.keys.push(key),
                }
            }
        }
        match self.goal {
            _ if self.key_bytes > MAX_RESPONSE_FRAME_BYTES => {
                self.fail(Error::unsupported(format!(
                    "the keys would take more than {MAX_RESPONSE_FRAME_BYTES} bytes, so use SCAN with a lower COUNT, \
                     or a narrower pattern"
                )));
            }
            Goal::Scan { count, .. } if self.listed_keys >= count && page.next.is_none() => self.end = Some(Ok(())),
            _ => {}
        }
    }

    pub(super) fn fail(&mut self, error: Error) {
        self.keys = Vec::new();
        self.untyped = VecDeque::new();
        self.key_bytes = 0;
        self.end = Some(Err(error));
    }

    /// Returns the memory that the keys hold, in bytes.
    pub(super) fn key_bytes(&self) -> usize {
        self.key_bytes + self.prefetched_bytes
    }

    /// Appends the reply of a complete listing.
    pub(super) fn put(&self, out: &mut BytesMut) {
        if let Some(Err(error)) = &self.end {
            return error.put(out);
        }
        match self.goal {
            Goal::Scan { .. } => {
                put_scan(out, self.pager.cursor().partition().map_or(0, |next| next.0.into()), &self.keys);
            }
            Goal::Keys => put_keys(out, &self.keys),
            Goal::Count => put_integer(out, self.listed_keys as i64),
            Goal::Delete => out.extend_from_slice(OK),
        }
    }
}

fn common_prefix(first: Bytes, second: Bytes) -> Bytes {
    first.slice(..first.iter().zip(&second).take_while(|(a, b)| a == b).count())
}
