//! The `quorate` binary, which passes the command line to the library and returns its exit code.

use std::process::ExitCode;

/// Every request allocates; mimalloc keeps allocation latency low and steady.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    quorate::cli::main()
}
