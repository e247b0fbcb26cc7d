//! The backend for hosts without io_uring: a single-threaded tokio runtime, and blocking file I/O on two threads.
//!
//! Group commits have a thread to themselves, so that they never queue behind the creation of a segment.

use std::fs::{self, File};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::Errno;
use sloop_store::wal::segment::BLOCK;
use sloop_wire::types::CoreId;
use tokio::sync::oneshot;
use tokio::task::LocalSet;

use super::{Backend, IoState, OpenMode};

#[derive(Clone, Debug)]
pub(crate) struct Blocking {
    /// Performs group commits.
    wal: BlockingThread,
    /// Preallocates segments.
    segments: BlockingThread,
}

/// An open file, and the thread that does its I/O.
#[derive(Debug)]
pub(crate) struct BlockingFile {
    file: Arc<File>,
    thread: BlockingThread,
}

impl Backend for Blocking {
    type File = BlockingFile;
    type Error = io::Error;

    fn run<T>(core: CoreId, main: impl AsyncFnOnce(Blocking) -> T) -> io::Result<T> {
        let wal = BlockingThread::start(format!("log-{core}"))?;
        let segments = BlockingThread::start(format!("segments-{core}"))?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        Ok(LocalSet::new().block_on(&runtime, main(Blocking { wal, segments })))
    }

    fn spawn(task: impl Future<Output = ()> + 'static) {
        tokio::task::spawn_local(task);
    }

    async fn sleep(duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn completion_queues(&self, _: impl FnMut(BorrowedFd) -> io::Result<()>) -> io::Result<()> {
        Ok(())
    }

    fn io_state(&self) -> IoState {
        IoState::Idle
    }

    async fn poll_io(&self, wait: impl FnOnce() + 'static) {
        wait();
    }

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<BlockingFile> {
        let thread = match mode {
            OpenMode::Durable => self.wal.clone(),
            OpenMode::CreateNew => self.segments.clone(),
        };
        let path = path.to_owned();
        let file = Arc::new(thread.call(move || open(&path, mode)).await?);
        Ok(BlockingFile { file, thread })
    }

    async fn write_at(&self, target: &BlockingFile, bytes: &[u8], offset: u64) -> io::Result<usize> {
        let mut buffer = AlignedBuffer::zeroed(bytes.len());
        buffer.bytes().copy_from_slice(bytes);
        let file = Arc::clone(&target.file);
        target.thread.call(move || file.write_at(buffer.bytes(), offset)).await
    }

    async fn sync_data(&self, target: &BlockingFile) -> io::Result<()> {
        let file = Arc::clone(&target.file);
        target.thread.call(move || file.sync_data()).await
    }

    async fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let path = path.to_owned();
        self.segments.call(move || File::open(&path)?.sync_all()).await
    }

    async fn close(&self, file: BlockingFile) {
        drop(file);
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        let path = path.to_owned();
        self.segments.call(move || fs::remove_file(&path)).await
    }
}

fn open(path: &Path, mode: OpenMode) -> io::Result<File> {
    let mut options = File::options();
    options.write(true);
    match mode {
        OpenMode::Durable => options.custom_flags(OFlags::DSYNC.bits().cast_signed()),
        OpenMode::CreateNew => options.create_new(true),
    };
    let file = options.open(path)?;
    match fcntl_setfl(&file, OFlags::DIRECT) {
        // Without direct I/O, writes pass through the page cache. They are slower then, but just as durable.
        Ok(()) | Err(Errno::INVAL) => Ok(file),
        Err(error) => Err(error.into()),
    }
}

/// A thread that runs blocking calls in order. It exits when the last handle is dropped.
#[derive(Clone, Debug)]
struct BlockingThread {
    calls: flume::Sender<Box<dyn FnOnce() + Send>>,
}

impl BlockingThread {
    fn start(name: String) -> io::Result<BlockingThread> {
        // The queue stays short, because each task waits for its call before it makes another.
        let (calls, queue) = flume::unbounded::<Box<dyn FnOnce() + Send>>();
        std::thread::Builder::new().name(name).spawn(move || {
            for call in queue {
                call();
            }
        })?;
        Ok(BlockingThread { calls })
    }

    /// Runs `call` on the thread, and retries it if a signal interrupts it.
    async fn call<T: Send + 'static>(&self, mut call: impl FnMut() -> io::Result<T> + Send + 'static) -> io::Result<T> {
        let (sender, result) = oneshot::channel();
        let run = move || {
            let mut outcome = call();
            while outcome.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {
                outcome = call();
            }
            // The closure may hold a file, which must close as soon as the caller drops its own handle.
            drop(call);
            // The worker may have exited in the meantime.
            let _ = sender.send(outcome);
        };
        self.calls.send(Box::new(run)).expect("the thread runs as long as it has a handle");
        result.await.expect("the thread completes every call")
    }
}

/// A buffer that starts at a multiple of [`BLOCK`] in memory, as direct I/O requires.
struct AlignedBuffer {
    memory: Vec<u8>,
}

impl AlignedBuffer {
    fn zeroed(length: usize) -> AlignedBuffer {
        AlignedBuffer { memory: vec![0; length + BLOCK] }
    }

    fn bytes(&mut self) -> &mut [u8] {
        let address = self.memory.as_ptr().addr();
        let length = self.memory.len() - BLOCK;
        &mut self.memory[address.next_multiple_of(BLOCK) - address..][..length]
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Barrier;

    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn call_releases_what_it_holds_before_it_returns() {
        /// Makes the thread wait twice while it drops the closure.
        struct Pause(Arc<Barrier>);
        impl Drop for Pause {
            fn drop(&mut self) {
                self.0.wait();
                self.0.wait();
            }
        }
        let thread = BlockingThread::start("test".to_owned()).unwrap();
        let barrier = Arc::new(Barrier::new(2));
        let held = Pause(Arc::clone(&barrier));
        let mut call = pin!(thread.call(move || {
            let _held = &held;
            Ok(())
        }));
        assert!(block_on(poll_once(&mut call)).is_none());
        barrier.wait();
        assert!(block_on(poll_once(&mut call)).is_none());
        barrier.wait();
        block_on(call).unwrap();
    }

    #[test]
    fn log_files_are_opened_with_o_dsync() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let opened = open(file.path(), OpenMode::Durable).unwrap();
        assert!(rustix::fs::fcntl_getfl(&opened).unwrap().contains(OFlags::DSYNC));
    }
}
