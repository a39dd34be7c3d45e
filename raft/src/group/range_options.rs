//! Derives a range's options from the catalog.

use bytes::Bytes;
use quorate_cluster::catalog::{CatalogView, KeyspaceView};
use quorate_cluster::node_clock::NodeClock;
use quorate_proto::internal::{PrefixLimits, RangeOptions};
use quorate_types::causal::ExpiryRule;
use quorate_types::config_keys::{config_folders, history_quota};
use quorate_types::{Api, ConflictPolicy, Mode, PrefixQuota, encode_key};

use crate::machine::dedup::WINDOW_RESULTS_DEFAULT;

/// Name of the setting for how many results the deduplication window keeps per client.
const SETTING_WINDOW: &str = "window-results";

/// The options that the ranges of a keyspace should have.
pub(crate) fn range_options(
    clock: &NodeClock,
    view: &CatalogView,
    keyspace: &KeyspaceView,
) -> RangeOptions {
    let window = view.wire().settings.get(SETTING_WINDOW).and_then(|w| w.parse().ok());
    let now = clock.expiry_clock();
    let is_kept =
        view.retained_from(keyspace, now).or(view.retained_for_link(keyspace, now)).is_some();
    let history = keyspace.options.history.as_micros().max(is_kept.into());
    let mut options = RangeOptions {
        history: u64::try_from(history).unwrap_or(u64::MAX),
        window: window.unwrap_or(WINDOW_RESULTS_DEFAULT),
        expires_with_winner: ExpiryRule::of(keyspace.options.conflict).with_winner,
        keeps_tombstones: keyspace.options.conflict == ConflictPolicy::LastWriteWins
            && keyspace.options.mode == Mode::Mixed
            && view.is_upgraded(),
        quota: range_quota(keyspace),
        prefixes: range_prefix_limits(keyspace),
        stores_lease_history: view.is_upgraded(),
        prunes_expiries: view.is_upgraded(),
        ..RangeOptions::default()
    };
    if keyspace.options.api != Api::Etcd {
        options.conflict = keyspace.options.conflict.to_string();
    }
    options
}

/// Each range gets the whole quota if the ranges share it, and otherwise an equal part.
fn range_quota(keyspace: &KeyspaceView) -> u64 {
    let is_shared = keyspace.supports_splits();
    let ranges = if is_shared { 1 } else { keyspace.ranges.len() }.max(1) as u64;
    keyspace.write_options().quota_bytes.map_or(0, |quota| (quota / ranges).max(1))
}

/// Every range of a keyspace tracks all its prefix quotas. A grant on a prefix includes
/// its configuration history, so a quota limits that too, unless the history has a quota of its own.
fn range_prefix_limits(keyspace: &KeyspaceView) -> Vec<PrefixLimits> {
    let options = keyspace.write_options();
    let limits_of = |prefix: &[u8], quota: PrefixQuota, history_of: &str| PrefixLimits {
        prefix: encode_key(keyspace.id, &options.partitioning, prefix),
        unseen: u32::try_from(options.partitioning.prefix_bytes()).unwrap_or(0),
        max_keys: quota.max_keys,
        max_bytes: quota.max_bytes,
        history_of: Bytes::copy_from_slice(history_of.as_bytes()),
    };
    let quotas = options.quotas.iter();
    let mut limits: Vec<PrefixLimits> =
        quotas.map(|(prefix, quota)| limits_of(prefix.as_bytes(), *quota, "")).collect();
    for (prefix, quota) in &options.quotas {
        for dir in config_folders(prefix.as_bytes()) {
            let derived = limits_of(&dir, history_quota(*quota, options.value_max_bytes), prefix);
            if limits.iter().all(|other| other.prefix != derived.prefix) {
                limits.push(derived);
            }
        }
    }
    limits
}
