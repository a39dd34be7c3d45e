//! What a link does after a recovery has discarded writes of its keyspace, or of its state.
//!
//! A read-only copy that has lost writes is compared with its source again. Every other link stops and raises an alarm:
//! it would take the loss for a delete, and remove what may be the last copy of a write.

use quorate_cluster::catalog::CatalogView;
use quorate_gateway::Gateway;
use quorate_proto::v1::{self, link::Kind};
use quorate_types::{RangeId, Revision, Task, chain};

use super::LinkError;
use super::state::LinkState;

/// Why a keyspace can no longer take part in its link.
pub(super) const INCARNATION_CHANGED: &str = "was dropped, restored or recovered after the link was created; drop the link and create a new one";

/// The revision of the last recovery in any of these keyspaces, or zero.
pub(super) fn last_recovery(catalog: &CatalogView, keyspaces: [&str; 2]) -> Revision {
    let keyspaces = keyspaces.into_iter().filter_map(|name| catalog.keyspace(name));
    keyspaces.map(|it| it.recovered_at()).max().unwrap_or_default()
}

/// Prepares a link that starts for the local recoveries that it has not taken into account.
///
/// # Errors
///
/// The link cannot continue, or its progress cannot be saved.
pub(super) async fn handle_recovery(
    link: &v1::Link,
    state: &mut LinkState,
) -> Result<(), LinkError> {
    if link.kind() != Kind::Copy || !state.has_missed_recovery() {
        return state.check_not_recovered();
    }
    state.progress.recovered_at = state.last_recovery().0;
    state.progress.complete = 0;
    state.save().await
}

/// Raises the `task-failing` alarm while a link needs an operator. Dropping it clears the alarm.
pub(super) struct StopAlarm<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) link: &'a v1::Link,
}

impl StopAlarm<'_> {
    /// Records why an attempt to run the link has failed.
    pub(super) fn record(&self, error: &LinkError) {
        let state = match error {
            LinkError::HistoryEnded(_) => "has stopped",
            LinkError::Outdated(_) | LinkError::Mark { .. } => "is paused",
            LinkError::Local(_) | LinkError::Remote(_) | LinkError::Other(_) => {
                return self.clear();
            }
        };
        self.set(Some(format!("link {} {state}: {}", self.link.name, chain(error))));
    }

    /// Records that the link needs no operator.
    pub(super) fn clear(&self) {
        self.set(None);
    }

    fn set(&self, problem: Option<String>) {
        self.gateway.node().record_task(Task::Link(self.link.id), RangeId::META, problem);
    }
}

impl Drop for StopAlarm<'_> {
    fn drop(&mut self) {
        self.clear();
    }
}
