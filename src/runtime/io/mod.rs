//! The I/O backends: everything that differs between a node with io_uring and a node without it.
//!
//! A worker runs the same event loop on both, and polls its sockets with its own epoll set. A `Backend` supplies the
//! rest: an executor for the worker's tasks, and file I/O for the write-ahead log (WAL). Both open the WAL with
//! `O_DSYNC`, so a completed write is durable without a separate fsync.
//!
//! | Backend | Executor | WAL writes |
//! |---|---|---|
//! | `Uring` | glommio | submitted to io_uring by the worker |
//! | `Blocking` | tokio, single-threaded | `pwrite` on a dedicated thread |

mod blocking;
pub mod probe;
mod uring;

use std::os::fd::BorrowedFd;
use std::path::Path;
use std::time::Duration;
use std::{fmt, io};

use sloop_wire::types::CoreId;

pub(crate) use self::blocking::Blocking;
pub(crate) use self::uring::Uring;

/// Names an I/O backend in the configuration, the log and the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoBackend {
    /// glommio and io_uring.
    Uring,
    /// Blocking system calls on a dedicated thread.
    Blocking,
}

impl fmt::Display for IoBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            IoBackend::Uring => "io_uring",
            IoBackend::Blocking => "blocking",
        })
    }
}

/// How a WAL segment is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenMode {
    /// An existing file, with `O_DSYNC`.
    Durable,
    /// A file that must not exist yet. Its writes are durable only after [`Backend::sync_data`].
    CreateNew,
}

/// What the executor has to do for the file I/O in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IoState {
    /// Nothing.
    Idle,
    /// An operation does not start until [`Backend::poll_io`] is called.
    Queued,
    /// All operations have started. [`Backend::poll_io`] collects their completions.
    Submitted,
}

/// The executor and the file I/O of one worker. A value is a cheap handle that stays on the worker's thread.
///
/// File offsets and lengths are multiples of [`BLOCK`](sloop_store::wal::segment::BLOCK), as direct I/O requires.
pub(crate) trait Backend: Clone + 'static {
    type File;
    /// Why an executor cannot be created.
    type Error: fmt::Debug;

    /// Creates an executor on the current thread, and runs `main` on it to completion.
    fn run<T>(core: CoreId, main: impl AsyncFnOnce(Self) -> T) -> Result<T, Self::Error>;

    /// Spawns a task that runs until the executor exits.
    fn spawn(task: impl Future<Output = ()> + 'static);

    /// Waits for a timer of the executor, which fires only if the thread does not block elsewhere.
    async fn sleep(duration: Duration);

    /// Calls `add` for each descriptor that is readable while [`Backend::poll_io`] has completions to collect. Other
    /// I/O wakes its task from another thread.
    fn completion_queues(&self, add: impl FnMut(BorrowedFd) -> io::Result<()>) -> io::Result<()>;

    fn io_state(&self) -> IoState;

    /// Submits queued I/O, calls `wait`, and then wakes the tasks whose I/O has completed. The executor does not sleep.
    ///
    /// `wait` may block the thread, unless a task has been woken. It is skipped if the executor has other work.
    async fn poll_io(&self, wait: impl FnOnce() + 'static);

    /// Opens a file for writing.
    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Self::File>;

    /// Writes at `offset`, and returns the number of bytes written, which may be less than `bytes.len()`.
    async fn write_at(&self, file: &Self::File, bytes: &[u8], offset: u64) -> io::Result<usize>;

    /// Calls `fdatasync`.
    async fn sync_data(&self, file: &Self::File) -> io::Result<()>;

    /// Calls `fsync` on a directory, which makes the names of its files durable.
    async fn sync_directory(&self, path: &Path) -> io::Result<()>;

    /// Closes a file and waits until it is closed. A file that is merely dropped may be closed much later, and keeps
    /// its disk space until then.
    async fn close(&self, file: Self::File);

    async fn remove(&self, path: &Path) -> io::Result<()>;
}
