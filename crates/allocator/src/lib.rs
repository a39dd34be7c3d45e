//! The global allocator of the `quorate` binary.
//!
//! Every allocation calls functions that are generated in the crate that declares the allocator. A release
//! build does not optimize the binary's own crate, so the declaration is here.

/// Every request allocates; mimalloc keeps allocation latency low and steady.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
