//! Tests that start whole nodes in one process, with a simulated network and simulated disks.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod cluster;
mod mixed;
mod requests;
mod tasks;
