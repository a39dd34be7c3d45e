//! The values that describe a request and its effect.

pub(crate) mod removal;
