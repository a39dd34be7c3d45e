//! This crate's integration tests, in one binary so that they are linked only once.

mod extremes;
mod planted;
mod scripted_faults;
mod stories;
mod sweep;
