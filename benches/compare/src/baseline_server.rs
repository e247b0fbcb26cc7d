//! The floor: a server that speaks sloop's protocol and does only what every durable server must do. Its cost is the
//! minimum on this machine with this protocol and this generator. The ratio of sloop's throughput to that of the floor
//! shows how much sloop can still gain.
//!
//! One thread reads from all connections that have sent something, and answers GETs from a hash map. It appends all
//! PUTs that arrived together to a log with one durable write. Then it sends all answers, with one write for each
//! connection. There are no versions, no replicas, no checksums and no recovery.
//!
//! The thread does nothing else during a log write. A server that does both at the same time can reach a higher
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
use sloop_protocol::causality::{Context, ContextKey};
use sloop_wire::frame::{MAX_REQUEST_FRAME_BYTES, MAX_RESPONSE_FRAME_BYTES};
use sloop_wire::handshake::{Features, Limits, SUPPORTED_VERSIONS, encode_handshake_reply};
use sloop_wire::message::{
    ClientRequest, ClientResponse, QuorumReport, ReadResult, Reply, Request, Sibling, WriteResult,
};
use sloop_wire::types::{ActorId, ClusterId, CoreId, Dot, Key, Value};
use sloop_wire::{CorrelationId, Frame, Handshake, Welcome, decode_request, encode_response, frame_bytes};

use crate::log::Log;

/// Maximum number of events that one system call returns.
const MAX_EVENTS: usize = 1_024;

/// Room for the bytes of one read.
const READ_BYTES: usize = 64 * 1024;

/// The position of the call id in a frame (docs/PROTOCOL.md).
const ID: Range<usize> = 4..12;

/// The listener's number among the sources of events. Connections have higher ones.
const LISTENER: u64 = 0;

/// The id of every version. Answers have the size of sloop's answers, but not their content.
const DOT: Dot = Dot { actor: ActorId(1), counter: 1 };

/// Serves on this address until the process is killed. The log is below `home`.
///
/// # Errors
/// An error of the kernel.
pub(crate) fn serve(address: SocketAddr, home: &Path) -> io::Result<()> {
    let mut store = Store::new(Log::new(home)?);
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
            let source = event.data.u64();
            if source == LISTENER {
                let (socket, _) = listener.accept()?;
                socket.set_nodelay(true)?;
                epoll::add(&epoll, &socket, EventData::new_u64(next), EventFlags::IN)?;
                connections.insert(next, Connection { socket, is_ready: false, input: vec![], output: vec![] });
                next += 1;
            } else if let Some(connection) = connections.get_mut(&source) {
                // The generator reports a connection that ends too early.
                if connection.receive(&mut store).unwrap_or(false) {
                    answered.push(source);
                } else {
                    connections.remove(&source);
                }
            }
        }
        store.commit()?;
        for source in answered.drain(..) {
            if let Some(connection) = connections.get_mut(&source)
                && connection.send().is_err()
            {
                connections.remove(&source);
            }
        }
    }
}

/// A client. The socket blocks, but it is only read after an event, and the generator never stops reading.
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
        while let Some(bytes) = frame_bytes(rest, MAX_REQUEST_FRAME_BYTES).map_err(io::Error::other)?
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

/// All keys, and the log. Each answer is encoded once, and copied for each request.
struct Store {
    /// The answers to GETs.
    found: HashMap<Key, BytesMut>,
    log: Log,
    /// PUTs that are not in the log yet.
    batch: Vec<u8>,
    /// The context in all answers.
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

    /// Appends the answer to a request. The answer to a PUT may only be sent after [`Store::commit`].
    fn respond(&mut self, request: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        let frame = Frame::borrowed(request);
        let id = frame.id;
        let answer = match decode_request(frame).map_err(io::Error::other)? {
            ClientRequest::Single(Request::Get(get)) => self.found.get(&get.key).unwrap_or(&self.absent),
            ClientRequest::Single(Request::Put(put)) => {
                self.batch.extend_from_slice(request);
                let answer = encode(found(&self.context, vec![sibling(put.value)]));
                self.found.insert(put.key, answer);
                &self.written
            }
            _ => return Err(io::ErrorKind::Unsupported.into()),
        };
        let start = out.len();
        out.extend_from_slice(answer);
        out[start..][ID].copy_from_slice(&id.0.to_le_bytes());
        Ok(())
    }

    /// Writes all new PUTs durably.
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

/// Encodes an answer whose id is still missing.
fn encode(reply: Reply) -> BytesMut {
    let mut out = BytesMut::new();
    encode_response(&mut out, CorrelationId::NONE, &ClientResponse::Single(Ok(reply)));
    out
}

fn welcome() -> BytesMut {
    let mut out = BytesMut::new();
    let [request_bytes, answer_bytes] = [MAX_REQUEST_FRAME_BYTES, MAX_RESPONSE_FRAME_BYTES].map(|bytes| bytes as u32);
    let welcome = Welcome {
        version: SUPPORTED_VERSIONS.max,
        features: Features::default(),
        cluster: ClusterId::NONE,
        core: CoreId(0),
        cores: 1,
        salt: 0,
        partitions: 1,
        limits: Limits { request_bytes, response_bytes: answer_bytes, in_flight: u32::MAX },
        node: "floor".to_owned(),
    };
    encode_handshake_reply(&mut out, &Ok(welcome));
    out
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]
mod tests {
    use std::thread;
    use std::time::Duration;

    use sloop_loadgen::driver;
    use sloop_loadgen::driver::{Limit, LoadConfig};
    use sloop_loadgen::sloop_codec::{RequestConfig, SloopCodec};
    use sloop_loadgen::workload::Workload;
    use sloop_wire::handshake::Token;

    use super::*;
    use crate::process::free_addresses;

    #[test]
    fn load_generator_reads_back_every_key() {
        let home = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let (address, path) = (free_addresses(1).unwrap()[0], home.path().to_owned());
        // The server ends with the process.
        let server = thread::Builder::new().spawn(move || serve(address, &path)).unwrap();
        let dialect = SloopCodec::new(Token::default(), RequestConfig::default()).unwrap();
        while let Err(error) = driver::probe(address, None, &dialect) {
            assert!(!server.is_finished(), "{error}");
            thread::yield_now();
        }
        let plan = LoadConfig {
            addresses: vec![address],
            tls: None,
            connections: 3,
            pipeline: 8,
            warmup: Duration::ZERO,
            limit: Limit::Exhaustion,
            rate: None,
            deadline: None,
            samples: 0,
        };
        let run = |plan: &LoadConfig, sources| driver::start(plan, sources, &dialect).unwrap().join().unwrap();
        let written = run(&plan, Workload::named("put", 500, 100).unwrap().preload(0, 1));
        assert_eq!((written.operations(), written.errors.count()), (500, 0), "{:?}", written.errors);

        let plan = LoadConfig { limit: Limit::Operations(2_000), ..plan };
        let read = run(&plan, Workload::named("get", 500, 100).unwrap().generators(0, 1));
        assert_eq!((read.misses, read.errors.count()), (0, 0), "{:?}", read.errors);
        assert!(read.hits > 0);
    }
}
