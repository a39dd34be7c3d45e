//! This crate's integration tests, in one binary so that they are linked only once.

mod causal_conflicts;
mod causal_exhaustive;
mod causal_mixed;
mod causal_model;
mod causal_policies;
mod causal_properties;
mod causal_store;
mod keys;
mod levels;
mod ring;
mod values;
