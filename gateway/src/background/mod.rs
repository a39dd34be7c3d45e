//! The gateway's background tasks: lease cleanup across ranges, transaction recovery, index builds, cache
//! eviction, the closed timestamps of idle ranges, and the clock check.

pub(crate) mod clock_check;
pub(crate) mod eviction;
pub(crate) mod foreign_leases;
pub(crate) mod idle_ranges;
pub(crate) mod indexes;
pub(crate) mod transactions;
