//! Coordinates the requests of clients: writes, reads, and the staleness estimates in their receipts.

pub(crate) mod read;
pub mod staleness;
pub(crate) mod write;
