//! The leader's part of replacing a lost node. `node::replace_node` drives the replacement.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::replica_ids::node_of;
use quorate_proto::internal as wire;
use quorate_types::NodeId;

use crate::group::Group;

/// The leader reports progress after this long.
const REPORT_AFTER: Duration = Duration::from_millis(400);

impl Group {
    /// The leader's part of a replacement. It is done once the new replica has caught up and votes. Until
    /// then the response reports progress, and the work continues in the background.
    pub(crate) async fn serve_replace(
        self: &Arc<Self>,
        request: &wire::ReplaceVoter,
    ) -> wire::ReplaceVoterResponse {
        let response = |done, problem: &str, leader: Option<NodeId>| wire::ReplaceVoterResponse {
            done,
            problem: problem.to_string(),
            leader_hint: leader.map_or(0, |leader| leader.0),
        };
        if !self.is_leader() {
            return response(false, "no leader", self.leader());
        }
        self.wake();
        let old = node_of(request.old);
        let (mut desired, _) = self.next_voters();
        desired.retain(|id| node_of(*id) != old && node_of(*id) != node_of(request.with));
        desired.insert(request.with);
        if !self.has_voters(&desired) {
            self.start_membership_change(desired.clone());
        }
        let replaced = self.until(|| self.has_voters(&desired));
        if tokio::time::timeout(REPORT_AFTER, replaced).await == Ok(true) {
            return response(true, "", None);
        }
        let problem = match self.replication_progress(Some(request.with)) {
            (0, _) => "waiting for initial data".to_string(),
            (matched, last) if matched < last => format!("replicated {matched} of {last} entries"),
            _ => "caught up, waiting for a majority to promote it to voter".to_string(),
        };
        response(false, &problem, Some(self.node))
    }
}
