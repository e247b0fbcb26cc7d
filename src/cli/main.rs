//! The entry point of the `sloop` binary.

use std::process::ExitCode;

/// A flush frees on the I/O thread what a worker allocated entry by entry. glibc's arenas handle that pattern with lock
/// contention and fragmentation (docs/internals/performance-log.md).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    sloop_cli::main(std::env::args_os())
}
