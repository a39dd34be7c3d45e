//! The lease of the values that a get returns. Only a value that the log wrote can have one, and only the log knows it.
//! The exception is a value whose lease is in a linked cluster, which its dot shows.

use quorate_eventual::EventualError;
use quorate_proto::v1;
use quorate_raft::Group;
use quorate_types::causal::{Dot, Dots, log_dot};
use quorate_types::{LeaseId, Revision};
use tokio::time::Instant;

use super::Causality;
use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;
use crate::request::key::KeyRef;
use crate::timers::Backoff;

/// The dot of the newest value of a response that the log wrote. A leased key has no other.
fn log_value(response: &v1::GetResponse) -> Option<Dot> {
    let values = response.entry.iter().chain(&response.siblings);
    let revisions = values.filter_map(|value| match value.dot.as_str() {
        "" => response.typed.is_none().then_some(value.revision),
        dot => dot.strip_prefix("log:")?.parse().ok(),
    });
    revisions.max().map(|revision| log_dot(Revision(revision)))
}

/// The `lease` of a response whose values have none in this cluster.
fn linked_lease(response: &v1::GetResponse) -> u64 {
    let mut values = response.entry.iter().chain(&response.siblings);
    values.find_map(|value| LeaseId::linked_to(&value.dot)).map_or(0, |id| id.0)
}

/// The `lease` of a response whose values from the log `group` has applied.
///
/// # Errors
///
/// The key cannot be read.
pub(crate) fn committed_lease(
    group: &Group,
    key_ref: &KeyRef<'_>,
    response: &v1::GetResponse,
) -> Result<u64, GatewayError> {
    let Some(dot) = log_value(response) else { return Ok(linked_lease(response)) };
    let lease = group.lease_of_value(&key_ref.key, dot).map_err(from_engine_error)?;
    Ok(lease.map_or_else(|| linked_lease(response), |id| id.0))
}

impl Causality {
    /// The `lease` of the response to an eventual read. Another replica may have contributed a value whose entry
    /// this one has not applied yet.
    ///
    /// # Errors
    ///
    /// This node has no replica of the range, or fails to apply that entry by `deadline`.
    pub(crate) async fn await_lease(
        &self,
        key_ref: &KeyRef<'_>,
        response: &v1::GetResponse,
        deadline: Instant,
    ) -> Result<u64, GatewayError> {
        let Some(dot) = log_value(response) else { return Ok(linked_lease(response)) };
        let (range, dots) = (key_ref.range.id, Dots::from_iter([dot]));
        // This node coordinates the read because it has heard from no primary. No range has moved.
        if !key_ref.range.replicas.contains(&self.node.node_id()) {
            return Err(EventualError::TooFewResponses { range, required: 1, responded: 0 }.into());
        }
        let is_replica = || {
            let catalog = self.node.catalog();
            catalog.serves(range)
                && catalog
                    .range(range)
                    .is_some_and(|(_, it)| it.replicas.contains(&self.node.node_id()))
        };
        let mut backoff = Backoff::default();
        loop {
            let group = self.node.group(range);
            match &group {
                Some(group) if group.uncommitted(Some(&key_ref.key), &dots).is_empty() => {
                    return committed_lease(group, key_ref, response);
                }
                None if !is_replica() => return Err(GatewayError::RangeMoved { range }),
                // A node opens its groups after it has started to serve eventual reads.
                Some(_) | None => {}
            }
            if !backoff.wait(group.as_deref(), deadline).await {
                return Err(GatewayError::TimedOut);
            }
        }
    }
}
