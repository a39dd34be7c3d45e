//! The link between the eventual store and the Raft log of a `mixed` range: absorbing eventual writes into
//! the log, fences, proposals, and preparing for splits and merges.

pub(crate) mod absorb;
pub(crate) mod absorb_parts;
pub(crate) mod fence;
pub(crate) mod leader_clocks;
pub(crate) mod propose;
