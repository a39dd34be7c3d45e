//! This crate's integration tests, in one binary so that they are linked only once.

mod brute_force;
mod explanations;
mod files;
mod models;
mod recorded;
mod values;
