//! Detects groups that have stopped on a fatal error. openraft stops a group's core on any storage error,
//! even a single failed log read. Only a node restart brings the replica back, so the node must exit, as it
//! does after a failed sync.
//!
//! The log and the engine report their own failures.

use std::sync::Arc;

use futures::FutureExt;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use quorate_types::RangeId;
use tokio::sync::watch;

use crate::consensus::log_conflict::LogConflict;
use crate::node::alarms::AlarmSubject;
use crate::node::{Inner, RaftNode};

/// A replica has failed, and serves nothing until its node restarts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the replica of range {range} failed: {problem}")]
pub struct GroupFailed {
    /// The range of the failed replica.
    pub range: RangeId,
    /// The error reported by openraft.
    pub problem: String,
    /// Whether its Raft core panicked, as opposed to reporting a storage error.
    pub has_panicked: bool,
}

impl Inner {
    /// Takes a replica out of service until the node restarts. Its log and data are kept.
    pub(crate) fn stop_replica(&self, range: RangeId, contradiction: LogConflict) {
        let Some(group) = self.groups.remove(range) else {
            return;
        };
        let text = format!("the replica of range {range} has stopped: {contradiction}");
        self.alarms.raise(AlarmSubject::Stopped(range), text);
        tokio::spawn(group.shut_down());
    }

    pub(crate) fn detect_failed_groups(&self) {
        if self.failed.borrow().is_some() {
            return;
        }
        for group in self.groups.all() {
            let mut metrics = group.raft.metrics();
            drop(metrics.borrow_and_update());
            // A core that panics records no error. It only closes the channel.
            let is_closed = matches!(metrics.changed().now_or_never(), Some(Err(_)));
            let state = metrics.borrow_watched().running_state.clone();
            let fatal = match state {
                Ok(()) if is_closed => Fatal::Panicked,
                // A requested shutdown is not a failure.
                Ok(()) | Err(Fatal::Stopped) => continue,
                Err(fatal) => fatal,
            };
            let failed = GroupFailed {
                range: group.range,
                problem: fatal.to_string(),
                has_panicked: matches!(fatal, Fatal::Panicked),
            };
            tracing::error!(%failed, "replica failed");
            self.failed.send_replace(Some(Arc::new(failed)));
            return;
        }
    }
}

impl RaftNode {
    /// The first group that failed, if any.
    pub fn failed(&self) -> Option<Arc<GroupFailed>> {
        self.inner.failed.borrow().clone()
    }

    /// Notifies when a group fails. The node must then exit, and may be restarted.
    pub fn on_failure(&self) -> watch::Receiver<Option<Arc<GroupFailed>>> {
        self.inner.failed.subscribe()
    }
}
