//! The global allocator of the `quorate` binary.
//!
//! Every allocation calls functions that are generated in the crate that declares the allocator. A release
//! build does not optimize the binary's own crate, so the declaration is here.

use std::ffi::{c_int, c_long};

/// Every request allocates; mimalloc keeps allocation latency low and steady.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` in `mimalloc.h`. The bindings do not export it.
const PURGE_DELAY_OPTION: c_int = 15;
const PURGE_DELAY_MILLISECONDS: c_long = 25;

#[expect(unsafe_code, reason = "mimalloc's options have no safe interface")]
// SAFETY: the signature is that of `mimalloc.h`, and the function ignores an unknown option.
unsafe extern "C" {
    safe fn mi_option_set_default(option: c_int, value: c_long);
}

/// Returns freed memory to the operating system after 25 ms instead of 1 s, at the cost of more page faults. Under
/// writes of large values, one second's worth can exceed all buffers of a small node. `MIMALLOC_PURGE_DELAY` overrides it.
pub fn return_memory_promptly() {
    mi_option_set_default(PURGE_DELAY_OPTION, PURGE_DELAY_MILLISECONDS);
}
