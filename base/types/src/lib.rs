//! Quorate's core types: IDs, encoded keys, the hybrid logical clock, consistency levels, keyspace options,
//! the hash ring, and shared errors.
//!
//! Everything here is a plain value or a pure function. This crate must not do I/O, read a clock, use a
//! source of randomness, or be async. Time is always an argument.

pub mod batches;
pub mod causal;
pub mod config_keys;
pub mod duration;
pub mod error;
pub mod expiry_clock;
pub mod ids;
pub mod instrumentation;
pub mod key;
pub mod ladder;
pub mod level;
pub mod limits;
pub mod memory;
pub mod options;
pub mod percentile;
pub mod planted;
pub mod query;
pub mod ring;
pub mod rng;
pub mod sealed;
mod send_and_sync;
pub mod served;
pub mod stable_hash;
mod task;
pub mod time;

pub mod hex;

/// Makes an `async fn` return a `Pin<Box<dyn Future + Send>>`, at the cost of one allocation per call.
///
/// Use it on large functions with many callers. The compiler proves `Send` for a future by walking all the
/// futures that it awaits, again for every task and handler above it, and generates their code again in every
/// crate that awaits them. `Box::pin` at the call site prevents neither, because it keeps the concrete type.
#[doc(hidden)]
pub use async_recursion::async_recursion as boxed_future;
pub use causal::{Actor, Context, Dot};
pub use duration::{format_duration, parse_duration};
pub use error::{Effect, FieldError, MISSING_NODES_METADATA, ParseError, Reason, chain};
pub use expiry_clock::ExpiryClock;
pub use ids::{Author, ClientId, KeyspaceId, LeaseId, NodeId, RangeId, RequestHandle, RequestId};
pub use key::{
    KeyInterval, Partitioning, RESERVED_PREFIX, decode_key, encode_key, key_at, keyspace_interval,
    partition_interval, position_of, prefix_end, user_interval,
};
pub use ladder::{Ladder, Rung};
pub use level::{Ack, Copies, Level, LevelError, ReadLevel, WriteLevel};
pub use options::{
    Api, ConflictPolicy, KeyspaceOptions, Mode, PrefixQuota, Splitting, Survive,
    validate_keyspace_name,
};
pub use percentile::per_mille;
pub use ring::{Placement, Ring, RingNode};
pub use served::{Operation, Refusal, default_level, served, served_ladder};
pub use stable_hash::{stable_hash, stable_hash_both};
pub use task::Task;
pub use time::{ClockOffsetError, HybridClock, Revision, Timestamp};
