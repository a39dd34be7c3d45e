//! Recognizes the attempts of a retried write.

pub(crate) mod attempt_log;
pub(crate) mod attempts;
pub(crate) mod dedup;
pub(crate) mod duplicates;
pub(crate) mod late_writes;
pub(crate) mod peer_writes;
pub(crate) mod search;
