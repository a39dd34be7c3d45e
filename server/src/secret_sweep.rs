//! Encrypts plain values under secret marks in the background. They predate their mark, or were accepted by a
//! node that did not have it yet.
//!
//! The leader of a range reads its marked keys once, and from then on only their changes. It reads its own replica,
//! so an idle range stays quiesced.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_gateway::request::secret_marks::marks;
use quorate_gateway::{Gateway, WeakGateway};
use quorate_proto::v1;
use quorate_raft::{Group, PageQuery};
use quorate_types::config_keys::CONFIG_FOLDERS;
use quorate_types::{RangeId, Revision, boxed_future, key_at};
use tokio::time::Instant;

use crate::secret_rewrite::{encrypt_plain_values, prefix_in_range};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a range's marks have changed. The command that changed them rewrites the existing values first,
/// and reports their number.
const START_DELAY: Duration = Duration::from_secs(5);
/// The delay after a pass that left a value plain.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Maximum time for the writes of one page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two pages, which leaves the disk and the CPU to clients.
const PAGE_PAUSE: Duration = Duration::from_millis(10);

/// What is known about one range.
struct Progress {
    marks: Vec<String>,
    /// No current value under these marks is plain, unless it was written after this revision.
    checked: Revision,
    next_pass: Instant,
}

fn marks_of(keyspace: &KeyspaceView) -> Vec<String> {
    marks(&keyspace.options).map(str::to_owned).collect()
}

/// Sweeps the ranges that this node leads, until the gateway stops.
#[boxed_future]
pub async fn run(gateway: WeakGateway) {
    let mut ranges = BTreeMap::<RangeId, Progress>::new();
    while let Some(gateway) = gateway.upgrade().filter(|it| !it.is_stopping()) {
        let (catalog, mut previous) = (gateway.node().catalog(), std::mem::take(&mut ranges));
        for keyspace in catalog.keyspaces() {
            let marks = marks_of(keyspace);
            // A read-only copy gets the encrypted values from its source.
            if marks.is_empty() || keyspace.is_closed() || keyspace.copied_by().is_some() {
                continue;
            }
            for range in &keyspace.ranges {
                let known = previous.remove(&range.id).filter(|it| it.marks == marks);
                let mut progress = known.unwrap_or_else(|| Progress {
                    marks: marks.clone(),
                    checked: Revision::ZERO,
                    next_pass: Instant::now() + START_DELAY,
                });
                progress.advance(&gateway, keyspace, range).await;
                ranges.insert(range.id, progress);
            }
        }
        drop(gateway);
        quorate_timers::next_round(POLL_INTERVAL).await;
    }
}

impl Progress {
    /// Makes a pass over the range, if this node leads it and it has changed.
    async fn advance(&mut self, gateway: &Gateway, keyspace: &KeyspaceView, range: &RangeView) {
        let group = gateway.node().group(range.id).filter(|it| it.is_active_leader());
        let Some(group) = group.filter(|_| Instant::now() >= self.next_pass) else {
            return;
        };
        let applied = group.applied();
        if applied.last_change > self.checked
            && let Err(problem) = self.pass(gateway, keyspace, range, &group).await
        {
            tracing::warn!(keyspace = keyspace.name, range = %range.id, problem, "failed to encrypt a secret; retrying");
            self.next_pass = Instant::now() + RETRY_DELAY;
            return;
        }
        self.checked = self.checked.max(applied.closed);
    }

    /// Encrypts the plain values that were written after `checked`. A failure does not stop the other pages.
    async fn pass(
        &self,
        gateway: &Gateway,
        keyspace: &KeyspaceView,
        range: &RangeView,
        group: &Group,
    ) -> Result<(), String> {
        let mut problem = None;
        for prefix in self.marks.iter().map(String::as_str).chain([CONFIG_FOLDERS]) {
            let mut keys = prefix_in_range(keyspace, range, prefix.as_bytes());
            let mut request = v1::ReadRowsRequest { after: self.checked.0, ..Default::default() };
            while keys.start < keys.end {
                let catalog = gateway.node().catalog();
                let current = catalog.range(range.id).map(|(current, _)| marks_of(current));
                if gateway.is_stopping() || current.as_ref() != Some(&self.marks) {
                    return Ok(());
                }
                request.through = group.closed().0;
                let partitioning = keyspace.options.partitioning;
                let query = PageQuery { request: &request, keys: &keys, partitioning };
                let page = group.read_backup_page(query).await.map_err(|it| it.to_string())?;
                request.from.clone_from(&page.next);
                let deadline = Instant::now() + PAGE_TIMEOUT;
                problem = encrypt_plain_values(gateway, keyspace, page, deadline).await.or(problem);
                let Some(next) = &request.from else { break };
                keys.start = key_at(keyspace.id, &next.position);
                tokio::time::sleep(PAGE_PAUSE).await;
            }
        }
        problem.map_or(Ok(()), Err)
    }
}
