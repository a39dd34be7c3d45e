//! A replica waits with what it applies until a former leader's lease for reads has ended.
//!
//! Not here: which lease that is (`machine::read_lease`).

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

/// No command that says a lease is longer: others need not be opened.
const COMMAND_MAX_BYTES: usize = 64;

/// What one replica needs for it.
pub(crate) struct LeaseWait {
    clock: Arc<NodeClock>,
    /// The highest term that the replica knows of. It rises before anything is applied that a leader of
    /// that term has said to be committed.
    voted: Arc<AtomicU64>,
    /// The end of the last lease that was waited out.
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

    /// How long the replica has to wait before it applies a batch, where `lease` is in force before it.
    /// A clock that is behind makes that no longer than the lease lasts.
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
        // The lease ends by its holder's clock, which may be behind this node's.
        let now = self.clock.earliest();
        let left = awaited.ends.saturating_sub(now.0).min(awaited.lasts);
        (left > 0).then(|| Duration::from_micros(left))
    }
}
