//! The front-end threads, which serve HTTP and run the handshakes of all ports.
//!
//! Each has its own single-threaded Tokio runtime, and a connection stays on one thread. The threads of a work-stealing
//! runtime would share locks for timers and wakeups, and could not divide their time between tenants without another.
//! They also spread the load unevenly.

use std::future::pending;
use std::io;
use std::sync::Arc;

use tokio::runtime::{Builder, Handle};
use tokio::task::JoinSet;

/// Maximum number of threads that a front-end thread uses for slow work, such as converting large values to JSON.
const MAX_BLOCKING_THREADS: usize = 2;

/// The front-end threads of a node. They run until the process exits. Clones refer to the same threads.
#[derive(Clone, Debug)]
pub struct Frontend(Arc<[Handle]>);

impl Frontend {
    /// Starts `threads` threads, which must be at least one.
    ///
    /// # Errors
    /// If the process cannot have more threads or file descriptors.
    pub fn start(threads: usize) -> io::Result<Frontend> {
        let handles: io::Result<_> = (0..threads).map(start_thread).collect();
        handles.map(Frontend).map_err(|cause| {
            io::Error::other(format!(
                "cannot start {threads} threads for HTTP and handshakes: {cause}. Raise the limits on threads \
                 (ulimit -u, TasksMax) and open files (ulimit -n, LimitNOFILE), or use fewer cores (--cores)"
            ))
        })
    }

    /// Returns a front end that consists of the calling thread.
    #[cfg(test)]
    pub(crate) fn current() -> Frontend {
        Frontend(Arc::new([Handle::current()]))
    }

    pub(crate) fn thread_count(&self) -> usize {
        self.0.len()
    }

    /// Returns the runtime of a thread. The index wraps around.
    pub(crate) fn thread(&self, index: usize) -> &Handle {
        &self.0[index % self.0.len()]
    }

    /// Returns the runtime of the thread that also accepts connections and runs background tasks.
    pub(crate) fn first_thread(&self) -> &Handle {
        self.thread(0)
    }

    /// Runs a task on the first thread, and returns its result. Dropping the future cancels the task.
    pub async fn run<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> T {
        let mut tasks = JoinSet::new();
        tasks.spawn_on(task, self.first_thread());
        tasks.join_next().await.expect("the set has a task").expect("a panic aborts the process")
    }
}

fn start_thread(index: usize) -> io::Result<Handle> {
    let (started, handle) = flume::bounded(1);
    std::thread::Builder::new().name(format!("frontend-{index}")).spawn(move || {
        let runtime = Builder::new_current_thread().enable_all().max_blocking_threads(MAX_BLOCKING_THREADS).build();
        // The sends cannot fail, because the receiver is waiting.
        match runtime {
            Ok(runtime) => {
                let _ = started.send(Ok(runtime.handle().clone()));
                runtime.block_on(pending::<()>());
            }
            Err(error) => drop(started.send(Err(error))),
        }
    })?;
    handle.recv().expect("a panic aborts the process")
}
