//! Write ladders on nodes without a replica of the range: which node runs the ladder, and which values a
//! write without a context replaces. `quorate_eventual` runs the rungs.

use bytes::Bytes;
use quorate_eventual::{ReadRequest, Wanted};
use quorate_proto::v1;
use quorate_types::Copies;
use quorate_types::causal::{Dot, Dots, Update};
use tokio::time::Instant;

use crate::eventual::EventualWrite;
use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::errors::GatewayError;

/// The state of a key, as discovered by a node without a replica.
pub(crate) struct Found {
    /// The dots that a write replaces.
    pub(crate) dots: Dots,
    /// The dot of one current value, if the key has any.
    pub(crate) shown: Option<Dot>,
}

impl Gateway {
    /// Whether this node runs a ladder itself although it has no replica of the range. Forwarding to a
    /// replica that has just become unreachable would use up the deadline and leave the outcome unknown.
    /// Updates of typed keys are still forwarded, because they need a replica's state.
    pub(crate) fn climbs_here(&self, write: &EventualWrite<'_>, context: &Context) -> bool {
        let is_plain = match write.update {
            Update::Put(_) | Update::Delete => true,
            Update::PutLatest(_)
            | Update::Increment(_)
            | Update::Add(_)
            | Update::Remove(_)
            | Update::Fields(_)
            | Update::Linked(_) => false,
        };
        let is_holder = write.place.range.replicas.contains(&self.node_id());
        let is_ladder = !write.plan.strong.is_empty();
        // Coarse dots only tell which writes a replica needs, not which were seen. Checked last, because it
        // copies the session's dots.
        let is_told = || !write.session.seen_before(write.place.range.id).is_coarse;
        is_plain
            && is_ladder
            && !is_holder
            && !self.node().is_disk_slow(self.node_id())
            && context.forwarded.is_none()
            && is_told()
    }

    /// Finds the values that a ladder's write without a context replaces, on a node without a replica. It
    /// reads the committed state and one replica's view, and uses the responses that arrive within half of
    /// the first rung's budget.
    pub(crate) async fn look_around(
        &self,
        write: &EventualWrite<'_>,
        context: &Context,
    ) -> Result<Found, GatewayError> {
        let place = &write.place;
        let now = Instant::now();
        let budget = write.plan.strong.first().copied().flatten();
        let first = budget.map_or(context.deadline, |budget| context.arrived + budget);
        let first = first.min(context.deadline);
        let half = now + first.saturating_duration_since(now) / 2;
        let linearizable = v1::Rung {
            level: v1::Level::Linearizable as i32,
            ..v1::Rung::default()
        };
        let get = v1::GetRequest {
            keyspace: place.keyspace.name.clone(),
            key: Bytes::copy_from_slice(place.user_key),
            consistency: Some(v1::Consistency {
                rungs: vec![linearizable],
                ..v1::Consistency::default()
            }),
            at_revision: 0,
        };
        let committed = self.get(get, Context::new(now, half));
        let shown = self.eventual().read(ReadRequest {
            range: place.range.id,
            key: place.key.clone(),
            copies: Copies::One,
            wanted: Wanted::default(),
            deadline: half,
        });
        let (committed, shown) = futures::join!(
            tokio::time::timeout_at(half, committed),
            tokio::time::timeout_at(half, shown)
        );
        let mut seen = write.session.seen_before(place.range.id).dots;
        let mut value = None;
        if let Ok(Ok(got)) = committed {
            let sealed = got.receipt.map(|receipt| receipt.context);
            value = sealed.as_ref().and_then(|sealed| self.shown_in(sealed));
            let known = self.seen(place, sealed.as_ref().filter(|sealed| !sealed.is_empty()))?;
            seen.union(&known.unwrap_or_default());
        }
        if let Ok(Ok(read)) = shown {
            seen.union(read.state.context());
            // The view is newer than the log for the values that it knows.
            let unknown = value.filter(|dot| !read.state.context().contains(*dot));
            let source = self.context_source(place.range.id, read.state.live());
            value = source.shown.or(unknown);
        }
        Ok(Found {
            dots: seen,
            shown: value,
        })
    }
}
