//! Writes the last version that worked to the copy's file.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_types::chain;

use super::Shared;
use super::state::InstanceState;
use crate::cached::{Snapshot, file};

/// A program that has not reported within this time is assumed to accept all versions.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct CopyFile {
    pub path: PathBuf,
    pub saved: Option<Arc<Snapshot>>,
    pub is_failing: bool,
}

/// Saves until the task is aborted.
pub(super) async fn run(shared: Arc<Shared>) {
    let follow = async {
        let mut states = shared.state.subscribe();
        loop {
            save(Arc::clone(&shared)).await;
            let _ = states.changed().await;
        }
    };
    let time_out = async {
        tokio::time::sleep(FIRST_REPORT_TIMEOUT).await;
        shared.state.send_modify(InstanceState::stop_awaiting_report);
    };
    futures::future::join(follow, time_out).await;
}

/// Brings the file up to date. A failure is a warning.
pub(super) async fn save(shared: Arc<Shared>) {
    let write = move || {
        // The version is chosen under the lock, so that an older one cannot replace a newer one.
        let mut copy = shared.copy.as_ref()?.lock();
        let snapshot = shared.state.borrow().snapshot_to_save()?;
        if copy.saved.as_ref() != Some(&snapshot) {
            let result = file::write_blocking(&copy.path, &snapshot);
            if let (Err(error), false) = (&result, copy.is_failing) {
                shared.warn(chain(error));
            }
            copy.is_failing = result.is_err();
            copy.saved = result.is_ok().then_some(snapshot);
        }
        Some(())
    };
    let _ = tokio::task::spawn_blocking(write).await;
}
