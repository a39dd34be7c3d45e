//! This crate's integration tests, in one binary so that they are linked only once.

mod conformance;
mod simulation;
