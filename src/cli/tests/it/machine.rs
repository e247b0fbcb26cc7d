//! Resources that all tests share: ports, file descriptors, locked memory and privileges.
#![expect(clippy::disallowed_types, reason = "the threads of the test runner share a counter")]

use std::net::SocketAddr;
use std::sync::{Condvar, Mutex, PoisonError};

use rustix::process::{Resource, geteuid, getrlimit};
use sloop_control::descriptors::raise_descriptor_limit;
use sloop_harness::addrs::NodeAddrs;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

/// Maximum number of tests that run nodes at the same time, however many threads the test runner has.
///
/// Each core of a node locks about 200 KiB for io_uring, and all processes of an ordinary user share a limit of 8 MiB.
const MAX_CONCURRENT_TESTS: usize = 4;

static RUNNING_TESTS: Mutex<usize> = Mutex::new(0);
static TEST_FINISHED: Condvar = Condvar::new();

/// Permission to run nodes. The runner gives each test its own thread, so the permit lasts until the thread exits.
struct Permit;

impl Permit {
    fn acquire() -> Permit {
        // The proxies and clients of all tests share this process.
        raise_descriptor_limit();
        let running = RUNNING_TESTS.lock().unwrap_or_else(PoisonError::into_inner);
        let running = TEST_FINISHED.wait_while(running, |running| *running >= MAX_CONCURRENT_TESTS);
        *running.unwrap_or_else(PoisonError::into_inner) += 1;
        Permit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *RUNNING_TESTS.lock().unwrap_or_else(PoisonError::into_inner) -= 1;
        TEST_FINISHED.notify_one();
    }
}

/// Blocks until the calling test may start nodes. Call it on the test's own thread; further calls return immediately.
pub(crate) fn reserve() {
    thread_local! {
        static PERMIT: Permit = Permit::acquire();
    }
    PERMIT.with(|_| ());
}

/// Creates a temporary directory on the file system of the build directory, which unlike `/tmp` is a real disk.
pub(crate) fn temp_dir() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// Creates a single-threaded Tokio runtime.
pub(crate) fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Raises the soft limit on open files to the hard limit, and fails unless that allows `count` connections.
pub(crate) fn require_descriptors(count: u64) {
    /// Headroom for the node's files, and for the connections of concurrent tests.
    const HEADROOM: u64 = 3_000;
    raise_descriptor_limit();
    let allowed = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let needed = count + HEADROOM;
    assert!(allowed >= needed, "this test needs {needed} open files, but the hard limit (ulimit -Hn) is {allowed}");
}

pub(crate) fn is_root() -> bool {
    geteuid().is_root()
}

/// Fails unless the test runs as root.
pub(crate) fn require_root() {
    assert!(is_root(), "this test needs root: run it with `.ci/run system`");
}

/// Returns an address that no other test will use, even while nothing listens on it.
///
/// A port on 127.0.0.1 is not safe to reuse: once it is closed, any other test may get it.
pub(crate) fn private_address() -> SocketAddr {
    NodeAddrs::allocate().expect("a loopback address is free").listen
}

/// Returns a value for `--listen`: an ephemeral port on a private IP address. The node can use the same port after a
/// restart.
///
/// A node starts faster this way, because on a fixed port a new node first waits to be contacted by an existing
/// cluster.
pub(crate) fn private_listen() -> String {
    format!("{}:0", private_address().ip())
}
