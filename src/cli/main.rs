//! Parses the command line and calls one subcommand.

use std::process::ExitCode;

/// What a flush frees on the store thread was allocated on a core, entry by entry: glibc's arenas pay for that with
/// locks and scattered memory (docs/RESULTS.md, changes that paid).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    sloop_cli::main(std::env::args_os())
}
