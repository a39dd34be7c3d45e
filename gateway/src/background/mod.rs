//! What a gateway does without being asked: it looks after leases, transactions, indexes and caches,
//! after the node's clock, and after the number of nodes.

pub(crate) mod clock_check;
pub(crate) mod eviction;
pub(crate) mod foreign_leases;
pub(crate) mod indexes;
mod nodes_wanted;
pub(crate) mod transactions;
