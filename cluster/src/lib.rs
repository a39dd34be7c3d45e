//! What nodes know of each other, and how they talk: everything that a feature between nodes needs,
//! whether it is consensus or the eventual store.
//!
//! [`catalog`] says which keyspaces, ranges and nodes there are, [`access`] who may do what, [`transport`] carries messages,
//! [`failure_detector`] says who is reachable. [`environment`] is where time and chance come from:
//! simulations put their own in its place.
//!
//! Not here: who writes the catalog (`quorate-raft`, in the meta range), and disks
//! (`quorate-storage`).

pub mod access;
pub mod catalog;
pub mod clock_offsets;
pub mod distances;
pub mod environment;
pub mod eviction;
pub mod failure_detector;
pub mod indexes;
pub mod kept_history;
pub mod links;
pub mod merges;
pub mod moves;
pub mod node_clock;
pub mod placement;
pub mod regions;
pub mod replica_ids;
pub mod restores;
pub mod splits;
pub mod together;
pub mod transport;
pub mod version;
