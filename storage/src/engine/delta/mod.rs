//! Delta runs: sorted runs of recent rows, which keep random writes from rewriting one B-tree leaf
//! per row.
//!
//! This is level 0 of an LSM tree, stored in the same redb file and transactions as the `current`
//! table below it. A key's row is in the newest run that has the key, or else in `current`. Unlike
//! in an LSM tree, there are no tombstones: a delete, or a write to `current`, removes the key from
//! all runs. Runs belong to the file, so splits and merges of ranges do not affect them.
//!
//! - `runs` lists a file's runs, and `filter` is the Bloom filter of each.
//! - `rows` reads and writes the runs and `current` as one table, and `iterator` merges them.
//! - `policy` decides which memtables go to a run.
//! - `prefetch` reads the records that a new run supersedes, and `cold_reads` overlaps these reads.
//! - `compaction` copies rows from the runs to `current`, and `removal` schedules their removal from the runs.

mod cold_reads;
mod compaction;
mod filter;
mod iterator;
mod packing;
mod policy;
mod prefetch;
mod removal;
mod rows;
mod runs;

pub(super) use compaction::Compactor;
pub(super) use iterator::{Direction, Rows};
pub use policy::DeltaOptions;
pub(super) use policy::{select_jobs, should_prefetch};
pub(super) use prefetch::{StoredRecord, needs_previous_record, prefetch};
pub(super) use rows::{DELTA_ROW_BYTES_MAX, ReplacedRecord, RowSnapshot, RowTables};
pub(super) use runs::RunList;
