//! Changes to the shape and placement of ranges: splits, merges, replica moves and leader placement, and the
//! size and cost measurements that drive them. Each group's state for these is in `group::rebalance_state`.

pub(crate) mod auto_merge;
pub(crate) mod auto_split;
pub(crate) mod dead_nodes;
pub(crate) mod leader_balance;
pub(crate) mod load_split;
pub(crate) mod merges;
pub(crate) mod missed_splits;
pub(crate) mod moves;
pub(crate) mod quota_merge;
pub(crate) mod range_costs;
pub(crate) mod range_sizes;
pub(crate) mod splits;
