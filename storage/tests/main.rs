//! This crate's integration tests, in one binary so that they are linked only once.

mod engine_amplification;
mod engine_crash;
mod engine_deltas;
mod engine_flush_costs;
mod engine_golden;
mod engine_index;
mod engine_kit;
mod engine_merge;
mod engine_model;
mod engine_running;
mod engine_space;
mod engine_successors;
mod engine_transfer;
mod fault_disk;
mod log_corruption;
mod log_disk;
mod log_failure;
mod log_format;
mod log_power;
mod log_real;
mod log_segments;
mod log_support;
mod sim_disk;
