//! Decides whether a node without a replica of the range runs a write ladder itself. `quorate_eventual` runs
//! the rungs.

use quorate_types::causal::Update;

use crate::eventual::{EventualPath, EventualWrite};
use crate::request::context::Context;

impl EventualPath {
    /// Whether this node runs a ladder itself although it has no replica of the range. Forwarding to a
    /// replica that has just become unreachable would use up the deadline and leave the outcome unknown.
    /// Updates of typed keys are still forwarded, because they need a replica's state. So are all writes during a
    /// split or merge, of whose end this node would learn too late.
    pub(crate) fn runs_ladder_locally(&self, write: &EventualWrite<'_>, context: &Context) -> bool {
        let is_plain = match write.update {
            Update::Put(_) | Update::Delete => true,
            Update::PutLatest(_)
            | Update::Increment(_)
            | Update::Add(_)
            | Update::Remove(_)
            | Update::Fields(_)
            | Update::Assigned(_) => false,
        };
        let is_replica = write.key_ref.range.replicas.contains(&self.node.node_id());
        let is_ladder = !write.plan.strong.is_empty();
        // Coarse dots only tell which writes a replica needs, not which were seen. Checked last, because it
        // copies the session's dots.
        let has_exact_dots = || !write.session.is_coarse(write.key_ref.range.id);
        is_plain
            && is_ladder
            && !is_replica
            && !write.key_ref.range.lineage.is_changing()
            && !self.node.is_disk_slow(self.node.node_id())
            && context.forwarded.is_none()
            && has_exact_dots()
    }
}
