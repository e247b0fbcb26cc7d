//! The entry point of the `sloop` binary.

use std::process::ExitCode;

/// The allocator. During a memtable flush, the I/O thread frees entries that a worker allocated one by one. With
/// glibc's arenas, that pattern causes lock contention and fragmentation (docs/internals/performance-log.md).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    sloop_cli::main(std::env::args_os())
}
