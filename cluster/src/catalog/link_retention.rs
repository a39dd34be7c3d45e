//! The evidence of deletes that a cluster keeps for a bidirectional link, until the link has passed them on.
//!
//! Like the position of a replication slot, a setting records the time up to which the link has seen all changes.
//! The link advances it while it runs, so it stays behind during an outage without the cluster having to notice one.

use std::time::Duration;

use quorate_proto::internal as wire;
use quorate_proto::v1::link_step_request::Retention;
use quorate_types::{ExpiryClock, Revision, Timestamp};

use crate::catalog::{CatalogView, KeyspaceView, next_epoch};

/// The longest outage of a link through which a cluster keeps the evidence.
pub const OUTAGE_MAX: Duration = Duration::from_secs(7 * 86_400);
/// Added to a link's lag, for the delay of its watches and the offsets of the clocks.
const LAG_MARGIN: Duration = Duration::from_secs(10);
/// A smaller advance is not worth a change of the catalog.
const ADVANCE_MIN: Duration = Duration::from_secs(30);

/// What a keyspace keeps for its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkRetention {
    /// The wall-clock time of the oldest change that the link may not have passed on.
    pub from: Timestamp,
    /// Whether the link needs the history since then.
    pub history: bool,
}

pub(super) fn setting(keyspace: u32) -> String {
    format!("link-retention/{keyspace}")
}

fn stored(catalog: &wire::Catalog, keyspace: u32) -> Option<LinkRetention> {
    let (from, history) = catalog.settings.get(&setting(keyspace))?.split_once(' ')?;
    Some(LinkRetention { from: Timestamp(from.parse().ok()?), history: history.parse().ok()? })
}

impl CatalogView {
    /// What a keyspace keeps for its link. `None` without a link, and after [`OUTAGE_MAX`].
    pub fn link_retention(
        &self,
        keyspace: &KeyspaceView,
        now: ExpiryClock,
    ) -> Option<LinkRetention> {
        keyspace.link.as_ref()?;
        stored(self.wire(), keyspace.id.0)
            .filter(|it| now.wall() < it.from.saturating_add(OUTAGE_MAX))
    }

    /// The oldest revision of a keyspace that its link needs.
    pub fn retained_for_link(&self, keyspace: &KeyspaceView, now: ExpiryClock) -> Option<Revision> {
        self.link_retention(keyspace, now).filter(|it| it.history).map(|it| Revision(it.from.0))
    }
}

/// The next catalog, where a keyspace keeps what its link asks for at the wall-clock time `now`. `None` if it already
/// does.
pub fn with_link_retention(
    base: &wire::Catalog,
    keyspace: u32,
    wanted: Retention,
    now: Timestamp,
) -> Option<wire::Catalog> {
    let before = stored(base, keyspace);
    let from = match (wanted.lag_ms, before) {
        (None, Some(before)) => before.from,
        (lag_ms, _) => now
            .saturating_sub(Duration::from_millis(lag_ms.unwrap_or(0)))
            .saturating_sub(LAG_MARGIN),
    };
    let is_close = |it: LinkRetention| it.from.0.abs_diff(from.0) < ADVANCE_MIN.as_micros() as u64;
    if before.is_some_and(|it| it.history == wanted.history && is_close(it)) {
        return None;
    }
    let mut next = next_epoch(base);
    next.settings.insert(setting(keyspace), format!("{} {}", from.0, wanted.history));
    Some(next)
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::{Link, link::Kind};

    use super::*;
    use crate::catalog::links::{with_link, without_link};
    use crate::catalog::regions::tests::catalog;

    #[test]
    fn history_is_kept_until_it_is_passed_on_or_the_outage_is_too_long() {
        let link = Link {
            name: "l".to_owned(),
            keyspace: "k".to_owned(),
            kind: Kind::Joined.into(),
            ..Link::default()
        };
        let at = |seconds: u64| Timestamp::from_millis(seconds * 1_000);
        let kept = |catalog: &wire::Catalog, seconds| {
            let view = CatalogView::new(catalog.clone()).unwrap();
            let from = view.retained_for_link(view.keyspace("k").unwrap(), at(seconds).into());
            from.map(|from| from.0 / 1_000_000)
        };
        let linked = with_link(&catalog(3), &link).unwrap();
        let id = linked.keyspaces.iter().find(|it| it.name == "k").unwrap().id;
        let ask = |base: &wire::Catalog, lag_ms, history, seconds| {
            with_link_retention(base, id, Retention { lag_ms, history }, at(seconds))
        };
        let first = ask(&linked, None, true, 100).unwrap();
        assert_eq!(kept(&first, 5_000), Some(90));
        assert_eq!(kept(&first, 90 + OUTAGE_MAX.as_secs()), None);
        assert_eq!(ask(&first, None, true, 5_000), None, "the link has not caught up");
        assert_eq!(ask(&first, Some(4_900_000), true, 5_000), None, "it has restarted");
        assert_eq!(kept(&ask(&first, Some(1_000), true, 5_000).unwrap(), 5_000), Some(4_989));
        assert_eq!(kept(&ask(&first, Some(0), false, 101).unwrap(), 101), None);
        assert_eq!(stored(&without_link(&first, &link), id), None);
    }
}
