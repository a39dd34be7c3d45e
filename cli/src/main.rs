//! The `quorate` binary, which passes the command line to the library and returns its exit code.

use std::process::ExitCode;

// Links the global allocator.
use quorate_allocator as _;

fn main() -> ExitCode {
    quorate::cli::main()
}
