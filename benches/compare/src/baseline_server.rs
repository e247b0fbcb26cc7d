//! The baseline server (`floor`), which speaks sloop's protocol but does only what every durable server must do. Its
//! cost is the lower bound for this machine, protocol and load generator, so the ratio of the throughputs shows how
//! much sloop can still gain.
//!
//! A single thread reads from all ready connections and answers GETs from a hash map. It appends all PUTs that arrived
//! together to a log in one durable write (group commit), and then sends all responses with one write per connection.
//! There are no versions, replicas, checksums or recovery.
//!
//! The thread blocks during the log write. A server that overlaps the write with other work can reach a higher
//! throughput, but not with less CPU time.
#![expect(clippy::disallowed_types, reason = "nothing iterates over the map")]

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::Errno;
use sloop_replication::causality::{Context, ContextKey};
use sloop_wire::frame::{MAX_REQUEST_FRAME_BYTES, MAX_RESPONSE_FRAME_BYTES};
use sloop_wire::handshake::{Features, Limits, SUPPORTED_VERSIONS, encode_handshake_reply};
use sloop_wire::message::{
    ClientRequest, ClientResponse, QuorumReport, ReadResult, Reply, Request, Sibling, WriteResult,
};
use sloop_wire::types::{ActorId, ClusterId, CoreId, Dot, Key, Value};
use sloop_wire::{CorrelationId, Frame, Handshake, Welcome, decode_request, encode_response, frame_len};

use crate::log::Log;

/// Maximum number of events that one system call returns.
const MAX_EVENTS: usize = 1_024;

/// Buffer space for one read, in bytes.
const READ_BYTES: usize = 64 * 1024;

/// The position of the correlation id in a frame (docs/reference/protocol.md).
const ID: Range<usize> = 4..12;

/// The epoll token of the listener. Connections have higher epoll tokens.
const LISTENER: u64 = 0;

/// The dot of every version. Responses have the same size as sloop's, but not the same content.
const DOT: Dot = Dot { actor: ActorId(1), counter: 1 };

/// Serves on this address until the process is killed, with the log in `directory`.
pub(crate) fn serve(address: SocketAddr, directory: &Path) -> io::Result<()> {
    let mut store = Store::new(Log::new(directory)?);
    let listener = TcpListener::bind(address)?;
    let epoll = epoll::create(CreateFlags::CLOEXEC)?;
    epoll::add(&epoll, &listener, EventData::new_u64(LISTENER), EventFlags::IN)?;
    let mut connections: BTreeMap<u64, Connection> = BTreeMap::new();
    let mut next = LISTENER + 1;
    let mut events: Vec<Event> = Vec::with_capacity(MAX_EVENTS);
    let mut answered: Vec<u64> = vec![];
    loop {
        match epoll::wait(&epoll, spare_capacity(&mut events), None) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        for event in events.drain(..) {
            let token = event.data.u64();
            if token == LISTENER {
                let (socket, _) = listener.accept()?;
                socket.set_nodelay(true)?;
                epoll::add(&epoll, &socket, EventData::new_u64(next), EventFlags::IN)?;
                connections.insert(next, Connection { socket, is_ready: false, input: vec![], output: vec![] });
                next += 1;
            } else if let Some(connection) = connections.get_mut(&token) {
                // The load generator reports connections that close too early.
                if connection.receive(&mut store).unwrap_or(false) {
                    answered.push(token);
                } else {
                    connections.remove(&token);
                }
            }
        }
        store.commit()?;
        for token in answered.drain(..) {
            if let Some(connection) = connections.get_mut(&token)
                && connection.send().is_err()
            {
                connections.remove(&token);
            }
        }
    }
}

/// A client connection. A blocking socket is safe here: it is read only when ready, and writes cannot stall because the
/// load generator never stops reading.
struct Connection {
    socket: TcpStream,
    /// Whether the handshake is complete.
    is_ready: bool,
    input: Vec<u8>,
    output: Vec<u8>,
}

impl Connection {
    /// Reads once, and answers all complete requests. Returns whether the connection is still open.
    fn receive(&mut self, store: &mut Store) -> io::Result<bool> {
        self.input.reserve(READ_BYTES);
        if rustix::io::read(&self.socket, spare_capacity(&mut self.input))? == 0 {
            return Ok(false);
        }
        let mut rest = &self.input[..];
        if !self.is_ready {
            let Some((_, bytes)) = Handshake::decode(rest).map_err(io::Error::other)? else { return Ok(true) };
            self.output.extend_from_slice(&store.welcome);
            self.is_ready = true;
            rest = &rest[bytes..];
        }
        while let Some(bytes) = frame_len(rest, MAX_REQUEST_FRAME_BYTES).map_err(io::Error::other)?
            && bytes <= rest.len()
        {
            store.respond(&rest[..bytes], &mut self.output)?;
            rest = &rest[bytes..];
        }
        let read = self.input.len() - rest.len();
        self.input.drain(..read);
        Ok(true)
    }

    fn send(&mut self) -> io::Result<()> {
        self.socket.write_all(&self.output)?;
        self.output.clear();
        Ok(())
    }
}

/// The keys and the log. Each response is encoded once and copied for each request.
struct Store {
    /// The encoded GET response of each key.
    found: HashMap<Key, BytesMut>,
    log: Log,
    /// PUTs that are not in the log yet.
    batch: Vec<u8>,
    /// The context in every response.
    context: Bytes,
    welcome: BytesMut,
    absent: BytesMut,
    written: BytesMut,
}

impl Store {
    fn new(log: Log) -> Store {
        let key = Key::new("floor").expect("the length is valid");
        let context = Context::from_history([DOT].into_iter().collect()).encode(ContextKey::new(0), &key);
        let written = WriteResult { context: context.clone(), superseded: [DOT].into(), ..WriteResult::default() };
        Store {
            found: HashMap::new(),
            log,
            batch: vec![],
            welcome: welcome(),
            absent: encode(found(&context, vec![])),
            written: encode(Reply::Write(written)),
            context,
        }
    }

    /// Appends the response to a request. The response to a PUT must not be sent before [`Store::commit`].
    fn respond(&mut self, request: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        let frame = Frame::borrowed(request);
        let id = frame.id;
        let response = match decode_request(frame).map_err(io::Error::other)? {
            ClientRequest::Single(Request::Get(get)) => self.found.get(&get.key).unwrap_or(&self.absent),
            ClientRequest::Single(Request::Put(put)) => {
                self.batch.extend_from_slice(request);
                let response = encode(found(&self.context, vec![sibling(put.value)]));
                self.found.insert(put.key, response);
                &self.written
            }
            _ => return Err(io::ErrorKind::Unsupported.into()),
        };
        let start = out.len();
        out.extend_from_slice(response);
        out[start..][ID].copy_from_slice(&id.0.to_le_bytes());
        Ok(())
    }

    /// Writes all pending PUTs durably.
    fn commit(&mut self) -> io::Result<()> {
        if !self.batch.is_empty() {
            let batch = &self.batch;
            self.log.write(batch.len(), |buffer| buffer[..batch.len()].copy_from_slice(batch))?;
            self.batch.clear();
        }
        Ok(())
    }
}

fn found(context: &Bytes, siblings: Vec<Sibling>) -> Reply {
    Reply::Read(ReadResult {
        siblings,
        context: context.clone(),
        quorum: QuorumReport::default(),
        replica_names: vec![],
    })
}

fn sibling(value: Value) -> Sibling {
    Sibling { value, ..Sibling::default() }
}

/// Encodes a response with a placeholder for the correlation id.
fn encode(reply: Reply) -> BytesMut {
    let mut out = BytesMut::new();
    encode_response(&mut out, CorrelationId::NONE, &ClientResponse::Single(Ok(reply)));
    out
}

fn welcome() -> BytesMut {
    let mut out = BytesMut::new();
    let [request_bytes, response_bytes] = [MAX_REQUEST_FRAME_BYTES, MAX_RESPONSE_FRAME_BYTES].map(|bytes| bytes as u32);
    let welcome = Welcome {
        version: SUPPORTED_VERSIONS.max,
        features: Features::default(),
        cluster: ClusterId::NONE,
        core: CoreId(0),
        cores: 1,
        salt: 0,
        partitions: 1,
        limits: Limits { request_bytes, response_bytes, in_flight: u32::MAX },
        node: "floor".to_owned(),
    };
    encode_handshake_reply(&mut out, &Ok(welcome));
    out
}

#[cfg(test)]
mod tests {
    use std::thread;

    use sloop_harness::addrs::NodeAddrs;
    use sloop_loadgen::driver;
    use sloop_loadgen::driver::{Limit, LoadConfig};
    use sloop_loadgen::sloop_codec::{RequestConfig, SloopCodec};
    use sloop_loadgen::workload::Workload;
    use sloop_wire::handshake::Token;

    use super::*;

    #[test]
    fn load_generator_reads_back_every_key() {
        let directory = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let address = NodeAddrs::allocate().unwrap().listen;
        let path = directory.path().to_owned();
        // The server thread runs until the test process exits.
        let server = thread::Builder::new().spawn(move || serve(address, &path)).unwrap();
        let codec = SloopCodec::new(Token::default(), RequestConfig::default()).unwrap();
        while let Err(error) = driver::probe(address, None, &codec) {
            assert!(!server.is_finished(), "{error}");
            thread::yield_now();
        }
        let config = LoadConfig { pipeline: 8, ..LoadConfig::new(vec![address], 3, Limit::Exhaustion) };
        let run =
            |config: &LoadConfig, generators| driver::start(config, generators, &codec, None).unwrap().join().unwrap();
        let written = run(&config, Workload::named("put", 500, 100).unwrap().preload(0, 1));
        assert_eq!((written.operations(), written.errors.count()), (500, 0), "{:?}", written.errors);

        let config = LoadConfig { limit: Limit::Operations(2_000), ..config };
        let read = run(&config, Workload::named("get", 500, 100).unwrap().generators(0, 1));
        assert_eq!((read.misses, read.errors.count()), (0, 0), "{:?}", read.errors);
        assert!(read.hits > 0);
    }
}
