//! Background work that makes replicas converge: hinted handoff, Merkle tree repair, filling the replicas of
//! a moved range, and retiring finished incarnations.

pub(crate) mod hinted_handoff;
pub(crate) mod moved;
pub(crate) mod repair;
pub(crate) mod retire_incarnations;
