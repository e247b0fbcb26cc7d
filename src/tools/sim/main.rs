//! The entry point of the `sloop-sim` program.

use std::process::ExitCode;

fn main() -> ExitCode {
    sloop_sim::program::main()
}
