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
use crate::machine::read_lease::lease_to_await;

/// Maximum size of a read lease command. Larger commands need not be decoded.
const COMMAND_MAX_BYTES: usize = 64;

/// One replica's state for waiting out read leases.
pub(crate) struct LeaseWait {
    clock: Arc<NodeClock>,
    /// The highest term that the replica has seen. It is raised before the replica applies any entry that a
    /// leader of that term reported as committed.
    voted_term: Arc<AtomicU64>,
    /// Expiry time of the last lease that was waited out.
    last_awaited_expiry: u64,
}

fn decode_read_lease(command: &CommandBytes) -> Option<ReadLease> {
    let short = Some(command).filter(|command| command.len() <= COMMAND_MAX_BYTES)?;
    match short.decode().ok()?.operation? {
        Operation::ReadLease(lease) => Some(lease),
        _ => None,
    }
}

impl LeaseWait {
    pub(crate) fn new(clock: Arc<NodeClock>, voted_term: Arc<AtomicU64>) -> LeaseWait {
        LeaseWait { clock, voted_term, last_awaited_expiry: 0 }
    }

    /// How long to wait before applying `batch`, given the `lease` in force before it. Even with a slow
    /// clock, the wait never exceeds the lease duration.
    pub(crate) fn delay_before(
        &mut self,
        lease: Option<ReadLease>,
        batch: &[EntryResponder<Consensus>],
    ) -> Option<Duration> {
        let voted_term = self.voted_term.load(Ordering::Acquire);
        let first_term = log_id_term(&batch.first()?.0.log_id);
        if lease.map_or(first_term, |lease| lease.term.min(first_term)) >= voted_term {
            return None;
        }
        let commands = batch.iter().filter_map(|(entry, _)| match &entry.payload {
            EntryPayload::Normal(command) => {
                Some((log_id_term(&entry.log_id), decode_read_lease(command)))
            }
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        });
        let awaited = lease_to_await(lease, voted_term, commands)
            .filter(|lease| lease.ends != self.last_awaited_expiry)?;
        self.last_awaited_expiry = awaited.ends;
        // The lease expires by its holder's clock, which may lag this node's.
        let now = self.clock.earliest();
        let remaining = awaited.ends.saturating_sub(now.0).min(awaited.lasts);
        (remaining > 0).then(|| Duration::from_micros(remaining))
    }
}
