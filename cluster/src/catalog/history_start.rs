//! The start of a keyspace's history, after a restore, a salvage or a recovery has discarded writes. No I/O.
//!
//! Clients may have seen those writes, so everything that was built on the earlier history must end. The keyspace has a
//! new incarnation, which ends session tokens, contexts, running watches, incremental backups and links. The start ends
//! watch positions and page tokens. It is above all revisions that may have been issued, and all ranges advance to it.
//! The revisions between the last intact one and the start cannot be read, because they would give other answers now.

use quorate_proto::internal as wire;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Api, Revision, stable_hash};

use crate::catalog::{CatalogView, KeyspaceView};

/// Maximum number of spans of discarded revisions per keyspace. Beyond it, the two oldest become one.
const DISCARDED_SPANS_MAX: usize = 16;

/// The revisions that may have had writes which a keyspace has lost. Both bounds are exclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiscardedSpan {
    /// The keyspace has all writes up to this revision.
    pub after: Revision,
    /// The start of the next history.
    pub before: Revision,
}

fn discarded_setting(keyspace: u32) -> String {
    format!("discarded/{keyspace}")
}

/// A keyspace's spans, oldest first.
fn discarded_in(catalog: &wire::Catalog, keyspace: u32) -> impl Iterator<Item = DiscardedSpan> {
    let text = catalog.settings.get(&discarded_setting(keyspace));
    text.into_iter().flat_map(|text| text.split(' ')).filter_map(|span| {
        let (after, before) = span.split_once('-')?;
        Some(DiscardedSpan { after: after.parse().ok()?, before: before.parse().ok()? })
    })
}

/// Records that a keyspace may lack writes between `after` and the start of its history, which `next` must have already.
pub fn discard_revisions(next: &mut wire::Catalog, keyspace: u32, after: Revision) {
    let mut new = DiscardedSpan { after, before: history_start_in(next, keyspace) };
    let mut spans = Vec::from_iter(discarded_in(next, keyspace));
    while let Some(overlapping) = spans.pop_if(|it| it.before > new.after) {
        new.after = new.after.min(overlapping.after);
    }
    spans.push(new);
    if spans.len() > DISCARDED_SPANS_MAX {
        let oldest = spans.remove(0);
        spans[0].after = oldest.after;
    }
    let spans = Vec::from_iter(spans.iter().map(|it| format!("{}-{}", it.after, it.before)));
    next.settings.insert(discarded_setting(keyspace), spans.join(" "));
}

fn setting(keyspace: u32) -> String {
    format!("history-start/{keyspace}")
}

pub(crate) fn history_start_in(catalog: &wire::Catalog, keyspace: u32) -> Revision {
    catalog.settings.get(&setting(keyspace)).and_then(|it| it.parse().ok()).unwrap_or_default()
}

/// Records the start of a keyspace's history. Zero removes the record.
pub(crate) fn set_history_start(next: &mut wire::Catalog, keyspace: u32, start: Revision) {
    if start.is_none() {
        next.settings.remove(&setting(keyspace));
        next.settings.remove(&discarded_setting(keyspace));
    } else {
        next.settings.insert(setting(keyspace), start.to_string());
    }
}

/// Ends the history of a keyspace that stays in place, and starts a new one no earlier than `start`.
pub(crate) fn restart_history(next: &mut wire::Catalog, keyspace: u32, start: Revision) {
    if is_planted(Bug::RecoveryKeepsHistory) {
        return;
    }
    let start = start.max(Revision(history_start_in(next, keyspace).0 + 1));
    set_history_start(next, keyspace, start);
    for it in next.keyspaces.iter_mut().filter(|it| it.id == keyspace) {
        it.incarnation =
            stable_hash([it.incarnation, start.0].map(u64::to_be_bytes).as_flattened());
    }
}

/// An etcd revision above all that may have followed `last`, which was current at `as_of`, until `until`. Each etcd
/// revision takes a revision of the log.
pub fn etcd_revision_after_loss(last: i64, as_of: Revision, until: Revision) -> i64 {
    last.saturating_add_unsigned(until.0.saturating_sub(as_of.0))
}

impl CatalogView {
    /// The span of discarded revisions that contains `at`, if any. An etcd keyspace compacts its history instead.
    pub fn discarded_span(&self, keyspace: &KeyspaceView, at: Revision) -> Option<DiscardedSpan> {
        if at >= keyspace.history_start || keyspace.options.api == Api::Etcd {
            return None;
        }
        discarded_in(self.wire(), keyspace.id.0).find(|span| span.after < at && at < span.before)
    }
}

impl KeyspaceView {
    fn restored_at(&self) -> Revision {
        self.restore.as_ref().map_or(Revision::ZERO, |restore| restore.ended)
    }

    /// The revision of the last recovery of one of its ranges, or zero.
    pub fn recovered_at(&self) -> Revision {
        if self.history_start > self.restored_at() { self.history_start } else { Revision::ZERO }
    }

    /// The oldest revision after which a watch may continue.
    pub fn oldest_watch_position(&self) -> Revision {
        match self.options.api {
            Api::Quorate => self.history_start.max(self.restored_at()),
            // A watch of the first etcd revision begins just before the entry that created it. A restore has
            // compacted all earlier revisions.
            Api::Etcd => Revision(self.recovered_at().0.saturating_sub(1)),
        }
    }
}
