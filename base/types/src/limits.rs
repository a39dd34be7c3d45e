//! The named limits that several crates share. Limits of one crate live in that crate.
//!
//! A limit's unit is the last word of its name, unless its type implies the unit.

use std::time::Duration;

/// Longest user key. A keyspace may set its own limit below it.
pub const KEY_MAX_BYTES: usize = 4096;

/// Default limit on the size of a value.
pub const VALUE_MAX_BYTES_DEFAULT: usize = 1 << 20;

/// The highest limit for values that a keyspace can set.
pub const VALUE_MAX_BYTES_CAP: usize = 16 << 20;

/// Largest message between client and node and between nodes. Fits one value of the maximum size with its
/// key, context and envelope, plus headroom.
pub const MESSAGE_MAX_BYTES: usize = 24 << 20;

/// Most bytes of keys and values in the response to a batch, a transaction or a history request. The
/// rest of a message is left for revisions, errors and the receipt.
pub const RESPONSE_MAX_BYTES: usize = MESSAGE_MAX_BYTES - (1 << 20);

/// Maximum size to which client writes may grow one key: all its siblings, or all parts of its set or map,
/// plus 48 bytes for each. The whole key then fits in one message.
pub const KEY_VALUES_MAX_BYTES: usize = 20 << 20;

/// Most rows in one page of a scan.
pub const SCAN_ROWS_MAX: usize = 10_000;

/// Most bytes of keys and values in one page of a scan; the row that crosses it is the last.
pub const SCAN_BYTES_MAX: usize = 4 << 20;

/// Most versions in one page of a history.
pub const HISTORY_ENTRIES_MAX: usize = 1000;

/// Most operations in one batch.
pub const BATCH_OPERATIONS_MAX: usize = 4096;

/// Most operations in one branch of a transaction, and most compares in it. Large enough to change a
/// configuration directory with thousands of files in one step. The message size limits its bytes.
pub const TXN_OPERATIONS_MAX: usize = 10_000;

/// Longest timeout that a request may specify.
pub const TIMEOUT_MAX_SECONDS: u64 = 3600;

/// Timeout of a request that specifies none.
pub const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// Maximum clock offset between nodes. A remote timestamp further ahead than this is not adopted.
pub const CLOCK_OFFSET_MAX: Duration = Duration::from_millis(500);

/// Most primaries of a range.
pub const REPLICATION_MAX: u8 = 9;

/// Default replication factor: primaries per range.
pub const REPLICATION_DEFAULT: u8 = 3;

/// Default time for which superseded versions stay readable.
pub const HISTORY_DEFAULT: Duration = Duration::from_secs(300);

/// The longest history that a keyspace can ask for: thirty days.
pub const HISTORY_MAX: Duration = Duration::from_secs(30 * 86_400);

/// The longest TTL: ten years. Values that must live longer should have no TTL.
pub const TTL_MAX: Duration = Duration::from_secs(3650 * 86_400);

/// The shortest lease TTL. Below it, the latency of a keep-alive would use up most of the TTL.
pub const LEASE_TTL_MIN: Duration = Duration::from_secs(1);

/// The longest lease TTL: thirty days. Keys that must live longer should have no lease.
pub const LEASE_TTL_MAX: Duration = Duration::from_secs(30 * 86_400);

/// Most leases that one range keeps.
pub const LEASES_MAX: usize = 262_144;

/// Most keys of one range attached to one lease. A single log entry deletes them all.
pub const LEASE_KEYS_MAX: usize = 10_000;

/// Most keep-alives in one request.
pub const KEEP_ALIVES_MAX: usize = 4096;

/// Most partitions of a keyspace with `hash(n)`.
pub const PARTITIONS_MAX: u16 = 4096;

/// Most ancestors of a range (earlier ranges that had its keys) that the catalog records.
pub const RANGE_ANCESTORS_MAX: usize = 32;

/// Most schemas of one keyspace. They are stored in the catalog, which every node holds.
pub const SCHEMAS_MAX: usize = 64;

/// Longest schema.
pub const SCHEMA_MAX_BYTES: usize = 64 << 10;

/// Most prefixes of one keyspace that have a quota. Each write is checked against all of them.
pub const PREFIX_QUOTAS_MAX: usize = 64;

/// Longest keyspace name.
pub const KEYSPACE_NAME_MAX_BYTES: usize = 128;

/// Most rungs of a ladder.
pub const LADDER_RUNGS_MAX: usize = 8;

/// The longest duration that the command line takes: a hundred years. Each setting has a
/// lower limit of its own; this one keeps arithmetic in nanoseconds inside 64 bits.
pub const DURATION_MAX: Duration = Duration::from_secs(36_500 * 86_400);

/// Maximum weight of a node on the ring. Larger weights are clamped to it.
pub const NODE_WEIGHT_MAX: u32 = 1024;

/// Most characters of a refused input that an error repeats.
pub const ERROR_INPUT_MAX_CHARACTERS: usize = 80;

/// Most indexes of one keyspace. Each write is checked against all of them.
pub const INDEXES_MAX: usize = 16;

/// Longest expression of an index or an aggregate.
pub const EXPRESSION_MAX_BYTES: usize = 512;

/// Most bytes of a text that an index stores. Longer texts are distinguished by reading their values.
pub const TERM_STORED_MAX_BYTES: usize = 256;

/// Most spans of terms in one query.
pub const QUERY_SPANS_MAX: usize = 64;

/// Most expressions of one aggregate, those that it groups by included.
pub const AGGREGATE_EXPRESSIONS_MAX: usize = 32;
