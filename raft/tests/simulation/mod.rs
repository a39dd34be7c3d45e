//! Seeded simulations of whole clusters in one process, with simulated clocks, network and disks. They test
//! the guarantees for power loss, corruption, snapshots and stale reads.
//!
//! `QUORATE_SEEDS` sets the number of seeds per test, and `QUORATE_SEED` the first seed. Negative controls
//! deliberately break the code or the disk, and fail if no seed detects it.
//!
//! A run is fully deterministic only if tokio is built with `--cfg tokio_unstable`. Otherwise tokio wakes
//! tasks that wait for the same value in random order.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod batches;
mod clients;
mod clocks;
mod corruption;
mod follower_reads;
mod guards;
mod high_latency;
mod history;
mod liveness;
mod log_budget;
mod overlay_marks;
mod partition;
mod power;
mod quiescence;
mod read_confirmation;
mod restarts;
mod slow_apply;
mod snapshots;
mod stale;
mod world;
