//! The entry point of the `sloop` binary.

use std::ffi::c_long;
use std::process::ExitCode;

use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};

/// The allocator. During a memtable flush, the I/O thread frees entries that a worker allocated one by one. With
/// glibc's arenas, that pattern causes lock contention and fragmentation.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How long the allocator keeps free pages. The cache shrinks until resident memory falls, which would take seconds
/// with the default delay.
const PURGE_DELAY_MS: c_long = 10;

/// How many full pages of each size class a thread keeps to itself. Other threads cannot reuse what they free in such a
/// page, and the reader threads constantly free each other's blocks.
const RETAINED_FULL_PAGES: c_long = 0;

fn configure_allocator() {
    mimalloc::option_set(mimalloc::sys::mi_option_allow_thp, 0);
    mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, PURGE_DELAY_MS);
    mimalloc::option_set(mimalloc::sys::mi_option_page_full_retain, RETAINED_FULL_PAGES);
}

fn main() -> ExitCode {
    // Transparent huge pages would take 25 MB more in each node, so they are disabled before the heap grows.
    // Children inherit that, which a user's command must not. The allocator's own option could not be undone, because
    // it takes effect before the previous setting can be read.
    let has_disabled =
        transparent_huge_pages_are_disabled() == Ok(false) && disable_transparent_huge_pages(true).is_ok();
    configure_allocator();
    if has_disabled && sloop_cli::runs_user_command(std::env::args_os()) {
        let _ = disable_transparent_huge_pages(false);
    }
    sloop_cli::main(std::env::args_os())
}

#[cfg(test)]
mod tests {
    use std::sync::{Barrier, mpsc};
    use std::thread;

    fn resident_bytes() -> usize {
        let pages = procfs::process::Process::myself().unwrap().statm().unwrap().resident;
        usize::try_from(pages * procfs::page_size()).unwrap()
    }

    /// Reader threads take turns to fill the block cache, and evict each other's blocks.
    #[test]
    fn idle_threads_do_not_keep_memory_that_others_have_freed() {
        const THREADS: usize = 8;
        const CACHE_BYTES: usize = 32 << 20;
        const BLOCK_BYTES: usize = 4_096;

        super::configure_allocator();
        let before = resident_bytes();
        let (sender, caches) = mpsc::channel();
        let measured = Barrier::new(THREADS + 1);
        let growth = thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| {
                    sender.send(vec![vec![1_u8; BLOCK_BYTES]; CACHE_BYTES / BLOCK_BYTES]).unwrap();
                    measured.wait();
                });
                drop(caches.recv().unwrap());
            }
            let growth = resident_bytes().saturating_sub(before);
            measured.wait();
            growth
        });
        assert!(growth < THREADS * CACHE_BYTES / 2, "resident memory has grown by {} MiB", growth >> 20);
    }
}
