//! Write ladders on nodes without a replica of the range: which node runs the ladder, and which values a
//! write without a context replaces. `quorate_eventual` runs the rungs.

use bytes::Bytes;
use quorate_eventual::{ReadRequest, SessionRequirement};
use quorate_proto::v1;
use quorate_types::Copies;
use quorate_types::causal::{Dot, Dots, Update};
use tokio::time::Instant;

use crate::eventual::EventualWrite;
use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::errors::GatewayError;

/// The state of a key, as discovered by a node without a replica.
pub(crate) struct DiscoveredState {
    /// The dots that a write replaces.
    pub(crate) dots: Dots,
    /// The dot of one current value, if the key has any.
    pub(crate) shown: Option<Dot>,
}

impl Gateway {
    /// Whether this node runs a ladder itself although it has no replica of the range. Forwarding to a
    /// replica that has just become unreachable would use up the deadline and leave the outcome unknown.
    /// Updates of typed keys are still forwarded, because they need a replica's state.
    pub(crate) fn runs_ladder_locally(&self, write: &EventualWrite<'_>, context: &Context) -> bool {
        let is_plain = match write.update {
            Update::Put(_) | Update::Delete => true,
            Update::PutLatest(_)
            | Update::Increment(_)
            | Update::Add(_)
            | Update::Remove(_)
            | Update::Fields(_)
            | Update::Linked(_)
            | Update::Assigned(_) => false,
        };
        let is_replica = write.key_ref.range.replicas.contains(&self.node_id());
        let is_ladder = !write.plan.strong.is_empty();
        // Coarse dots only tell which writes a replica needs, not which were seen. Checked last, because it
        // copies the session's dots.
        let has_exact_dots = || !write.session.seen_before(write.key_ref.range.id).is_coarse;
        is_plain
            && is_ladder
            && !is_replica
            && !self.node().is_disk_slow(self.node_id())
            && context.forwarded.is_none()
            && has_exact_dots()
    }

    /// Finds the values that a ladder's write without a context replaces, on a node without a replica. It
    /// reads the committed state and one replica's view, and uses the responses that arrive within half of
    /// the first rung's budget.
    pub(crate) async fn discover_key_state(
        &self,
        write: &EventualWrite<'_>,
        context: &Context,
    ) -> Result<DiscoveredState, GatewayError> {
        let key_ref = &write.key_ref;
        let now = Instant::now();
        let budget = write.plan.strong.first().copied().flatten();
        let first_rung_deadline =
            budget.map_or(context.deadline, |budget| context.arrived + budget);
        let first_rung_deadline = first_rung_deadline.min(context.deadline);
        let read_deadline = now + first_rung_deadline.saturating_duration_since(now) / 2;
        let linearizable = v1::Rung {
            level: v1::Level::Linearizable as i32,
            ..v1::Rung::default()
        };
        let get = v1::GetRequest {
            keyspace: key_ref.keyspace.name.clone(),
            key: Bytes::copy_from_slice(key_ref.user_key),
            consistency: Some(v1::Consistency {
                rungs: vec![linearizable],
                ..v1::Consistency::default()
            }),
            at_revision: 0,
        };
        let committed = self.get(&get, Context::new(now, read_deadline));
        let view_read = self.eventual().read(ReadRequest {
            range: key_ref.range.id,
            key: key_ref.key.clone(),
            copies: Copies::One,
            wanted: SessionRequirement::default(),
            deadline: read_deadline,
        });
        let (committed, view_read) = futures::join!(
            tokio::time::timeout_at(read_deadline, committed),
            tokio::time::timeout_at(read_deadline, view_read)
        );
        let mut seen = write.session.seen_before(key_ref.range.id).dots;
        let mut value = None;
        if let Ok(Ok(response)) = committed {
            let sealed = response.receipt.map(|receipt| receipt.context);
            value = sealed
                .as_ref()
                .and_then(|sealed| self.shown_dot_of_context(sealed));
            let known =
                self.decode_context(key_ref, sealed.as_ref().filter(|sealed| !sealed.is_empty()))?;
            seen.union(&known.unwrap_or_default());
        }
        if let Ok(Ok(read)) = view_read {
            seen.union(read.state.context());
            // The view is newer than the log for the values that it knows.
            let unknown = value.filter(|dot| !read.state.context().contains(*dot));
            let source = self.context_source(key_ref.range.id, read.state.live());
            value = source.shown.or(unknown);
        }
        Ok(DiscoveredState {
            dots: seen,
            shown: value,
        })
    }
}
