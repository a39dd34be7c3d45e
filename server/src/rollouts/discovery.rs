//! Finds the configuration prefixes that have staged keys, in the ranges that this node leads.
//!
//! It reads only local tables, and only after they have changed, so idle ranges stay quiesced. The search
//! is a skip scan, with at most two seeks per prefix.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_client::config::ConfigPrefix;
use quorate_gateway::Gateway;
use quorate_raft::Group;
use quorate_storage::engine::{EngineError, ScanRequest};
use quorate_types::config_keys::CONFIG_FOLDERS;
use quorate_types::{KeyInterval, RangeId, Revision, encode_key, prefix_end};

/// Maximum seeks in one range per poll. The next poll continues the search.
const SEEKS_MAX: usize = 256;

/// A prefix with staged keys in a range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StagedPrefix {
    pub keyspace: String,
    pub prefix: ConfigPrefix,
    pub range: RangeId,
}

/// A range is searched again after any of these has changed.
#[derive(Clone, Copy, PartialEq)]
struct RangeVersion {
    applied: Revision,
    term: Option<u64>,
    catalog_epoch: u64,
}

struct Search {
    /// The version at which the search began.
    version: RangeVersion,
    /// The encoded key at which to continue. `None` if the search is complete.
    cursor: Option<Bytes>,
}

/// The progress of the search in each range.
#[derive(Default)]
pub(super) struct Discovery(BTreeMap<RangeId, Search>);

pub(super) fn led_group(gateway: &Gateway, range: RangeId) -> Option<Arc<Group>> {
    gateway.node().group(range).filter(|group| group.is_active_leader())
}

impl Discovery {
    /// Continues the searches, and returns what they found.
    pub(super) async fn poll(&mut self, gateway: &Gateway) -> Vec<StagedPrefix> {
        let catalog = gateway.node().catalog();
        let (mut previous, mut found) = (std::mem::take(&mut self.0), Vec::new());
        for keyspace in catalog.keyspaces() {
            let partitioning = &keyspace.options.partitioning;
            if partitioning.buckets() > 1 {
                continue;
            }
            let root = encode_key(keyspace.id, partitioning, CONFIG_FOLDERS.as_bytes());
            let interval = KeyInterval::with_prefix(&root);
            for range in &keyspace.ranges {
                let overlapping = range.interval.overlaps(&interval).then_some(range.id);
                let Some(group) = overlapping.and_then(|id| led_group(gateway, id)) else {
                    continue;
                };
                let version = RangeVersion {
                    applied: group.applied_revision(),
                    term: group.leader_term(),
                    catalog_epoch: catalog.epoch(),
                };
                let mut search = previous
                    .remove(&range.id)
                    .filter(|search| search.cursor.is_some() || search.version == version)
                    .unwrap_or_else(|| Search { version, cursor: Some(root.clone()) });
                if let Some(cursor) = search.cursor.clone() {
                    let root = root.clone();
                    let page =
                        tokio::task::spawn_blocking(move || skip_scan(&group, &root, cursor));
                    // The engine reports its own errors, and the next poll tries again.
                    if let Ok(Ok((prefixes, cursor))) = page.await {
                        search.cursor = cursor;
                        found.extend(prefixes.into_iter().map(|prefix| StagedPrefix {
                            keyspace: keyspace.name.clone(),
                            prefix,
                            range: range.id,
                        }));
                    }
                }
                self.0.insert(range.id, search);
            }
        }
        found
    }
}

/// Returns prefixes with staged keys, and the next cursor. `root` is the encoded [`CONFIG_FOLDERS`].
fn skip_scan(
    group: &Group,
    root: &[u8],
    mut cursor: Bytes,
) -> Result<(Vec<ConfigPrefix>, Option<Bytes>), EngineError> {
    let header = &root[..root.len() - CONFIG_FOLDERS.len()];
    let mut found = Vec::new();
    for _ in 0..SEEKS_MAX {
        let request = ScanRequest {
            start: cursor,
            end: prefix_end(root),
            rows_max: 1,
            keys_only: true,
            ..ScanRequest::default()
        };
        let page = group.table().scan(&request)?;
        cursor = match (page.rows.first(), page.resume) {
            (Some((key, _)), _) => {
                let (prefix, next) = ConfigPrefix::seek_staged(&key[header.len()..]);
                found.extend(prefix);
                [header, &next].concat().into()
            }
            (None, Some(resume)) => resume,
            (None, None) => return Ok((found, None)),
        };
    }
    Ok((found, Some(cursor)))
}
