//! Delays applying entries until a former leader's read lease has expired.
//!
//! `machine::read_lease` determines which lease to wait for.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::EntryPayload;
use openraft::storage::EntryResponder;
use quorate_cluster::node_clock::NodeClock;
use quorate_proto::internal::ReadLease;
use quorate_proto::internal::command::Operation;

use crate::consensus::types::{CommandBytes, Consensus, log_id_term};
use crate::machine::read_lease::to_wait_out;

/// Maximum size of a read lease command. Larger commands need not be decoded.
const COMMAND_MAX_BYTES: usize = 64;

/// One replica's state for waiting out read leases.
pub(crate) struct LeaseWait {
    clock: Arc<NodeClock>,
    /// The highest term that the replica has seen. It is raised before the replica applies any entry that a
    /// leader of that term reported as committed.
    voted: Arc<AtomicU64>,
    /// Expiry time of the last lease that was waited out.
    waited_out: u64,
}

fn lease_in(command: &CommandBytes) -> Option<ReadLease> {
    let short = Some(command).filter(|command| command.len() <= COMMAND_MAX_BYTES)?;
    match short.decode().ok()?.operation? {
        Operation::ReadLease(lease) => Some(lease),
        _ => None,
    }
}

impl LeaseWait {
    pub(crate) fn new(clock: Arc<NodeClock>, voted: Arc<AtomicU64>) -> LeaseWait {
        LeaseWait {
            clock,
            voted,
            waited_out: 0,
        }
    }

    /// How long to wait before applying `batch`, given the `lease` in force before it. Even with a slow
    /// clock, the wait never exceeds the lease duration.
    pub(crate) fn before(
        &mut self,
        lease: Option<ReadLease>,
        batch: &[EntryResponder<Consensus>],
    ) -> Option<Duration> {
        let voted = self.voted.load(Ordering::Acquire);
        let first = log_id_term(&batch.first()?.0.log_id);
        if lease.map_or(first, |lease| lease.term.min(first)) >= voted {
            return None;
        }
        let commands = batch.iter().filter_map(|(entry, _)| match &entry.payload {
            EntryPayload::Normal(command) => Some((log_id_term(&entry.log_id), lease_in(command))),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        });
        let awaited =
            to_wait_out(lease, voted, commands).filter(|it| it.ends != self.waited_out)?;
        self.waited_out = awaited.ends;
        // The lease expires by its holder's clock, which may lag this node's.
        let now = self.clock.earliest();
        let left = awaited.ends.saturating_sub(now.0).min(awaited.lasts);
        (left > 0).then(|| Duration::from_micros(left))
    }
}
