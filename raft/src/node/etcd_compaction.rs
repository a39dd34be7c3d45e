//! Automatic compaction of etcd keyspaces, like etcd's `--auto-compaction-retention`. It is off by default, and clients
//! then decide when to compact.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::etcd::etcdserverpb::CompactionRequest;
use quorate_proto::internal::{EtcdCommand, command, etcd_command};
use quorate_types::{ExpiryClock, Revision};

use crate::group::Group;
use crate::node::Inner;

/// The history is compacted in steps of this fraction of its length.
const STEPS_PER_HISTORY: u32 = 10;
const STEP_MIN: Duration = Duration::from_secs(1);
const STEP_MAX: Duration = Duration::from_secs(3_600);

impl Inner {
    /// On the leader, proposes to compact the revisions that were superseded before the keyspace's history began.
    pub(super) fn compact_etcd_history(&self, group: &Arc<Group>, clock: ExpiryClock) {
        let view = self.catalog.current();
        let Some((keyspace, _)) = view.range(group.range) else { return };
        if !keyspace.compacts_automatically {
            return;
        }
        let history = keyspace.options.history;
        let mut oldest = clock.now.saturating_sub(history).0;
        if oldest <= clock.wall().0 {
            // A leap of the revision time does not age the history before it.
            oldest = oldest.min(clock.wall().saturating_sub(history).0);
        }
        let step = (history / STEPS_PER_HISTORY).clamp(STEP_MIN, STEP_MAX).as_micros() as u64;
        let oldest = Revision(oldest - oldest % step);
        let oldest = view.retained_from(keyspace, clock).map_or(oldest, |kept| oldest.min(kept));
        let (revision, compacted) = group.etcd(|it| (it.to_etcd_revision(oldest), it.compacted()));
        // An empty store has revision 1.
        if revision > compacted.max(1) {
            let request = CompactionRequest { revision, physical: false };
            let command = EtcdCommand {
                request: Some(etcd_command::Request::Compact(request)),
                compacts_fully: true,
                ..EtcdCommand::default()
            };
            self.propose_in_background(group, command::Operation::Etcd(command));
        }
    }
}
