//! Puts the options that a write depends on into the log before it: quotas, and the conflict policy.
//!
//! A periodic task of the leader proposes the range's options. Until it runs, a new leader would accept unlimited
//! writes, and a new range would evaluate keys without their policy.

use std::ops::DerefMut;
use std::sync::Arc;

use quorate_cluster::catalog::CatalogView;
use quorate_proto::internal::{Command, RangeOptions, command};
use tokio::sync::watch;

use crate::consensus::types::CommandBytes;
use crate::group::Group;
use crate::group::range_options::range_options;

/// The options that a range's writes depend on, according to this node's current catalog.
pub(crate) struct RequiredOptions {
    catalog: watch::Receiver<Arc<CatalogView>>,
    /// `None` if there is no quota, and the range has its conflict policy, which never changes once it is set.
    pub(super) options: Option<Box<RangeOptions>>,
    /// Whether the cluster has reached this release's version.
    pub(super) is_upgraded: bool,
}

impl RequiredOptions {
    pub(crate) fn new(mut catalog: watch::Receiver<Arc<CatalogView>>) -> Self {
        catalog.mark_changed();
        Self { catalog, options: None, is_upgraded: false }
    }
}

/// Whether the options contain a quota.
pub(crate) fn has_quotas(options: &RangeOptions) -> bool {
    options.quota > 0 || !options.prefixes.is_empty()
}

fn lacks_policy(wanted: &RangeOptions, applied: &str) -> bool {
    applied.is_empty() && !wanted.conflict.is_empty()
}

impl Group {
    /// Locks the required options, and recomputes them if the catalog has changed. The node accepts a request by the same
    /// catalog, so a background task would update them too late.
    pub(super) fn lock_required_options(&self) -> impl DerefMut<Target = RequiredOptions> {
        let mut required = self.required_options.lock();
        if required.catalog.has_changed().unwrap_or(false) {
            let view = required.catalog.borrow_and_update().clone();
            required.is_upgraded = view.is_upgraded();
            if let Some((keyspace, _)) = view.range(self.range) {
                let wanted = range_options(&self.clock, &view, keyspace);
                let is_required = has_quotas(&wanted) || !wanted.conflict.is_empty();
                required.options = is_required.then(|| Box::new(wanted));
            }
        }
        required
    }

    /// The command that sets the catalog's options, if this replica lacks one that writes depend on.
    pub(super) fn missing_options(&self) -> Option<CommandBytes> {
        let required = &mut self.lock_required_options().options;
        let wanted = required.as_deref()?;
        let machine = self.shared.machine.lock();
        let applied = machine.options();
        if applied.quota == wanted.quota
            && applied.prefixes == wanted.prefixes
            && (applied.keeps_tombstones || !wanted.keeps_tombstones)
            && !lacks_policy(wanted, &applied.conflict)
        {
            required.take_if(|it| !has_quotas(it));
            return None;
        }
        drop(machine);
        Some(CommandBytes::encode(&Command {
            operation: Some(command::Operation::Options(wanted.clone())),
            proposed: self.clock.tick().0,
            ..Command::default()
        }))
    }
}
