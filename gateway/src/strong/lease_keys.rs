//! Deletes the keys of an ended lease outside its home range. A revocation does so before it responds;
//! `foreign_leases` covers expiry, and revocations that were interrupted.

use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::internal::transaction_answer::Answer;
use quorate_proto::internal::transaction_step::Step;
use quorate_proto::internal::{LeaseCut, command, lease_cut};
use quorate_proto::v1;
use quorate_raft::Group;
use quorate_raft::machine::ApplyOutcome;
use quorate_raft::machine::leases::LeaseKey;
use quorate_types::{LeaseId, Reason, Revision, boxed_future};
use tokio::time::Instant;

use crate::request::context::Context;
use crate::request::deadline::before_fallback;
use crate::request::errors::GatewayError;
use crate::request::key::any_keyspace;
use crate::request::request_ids::command_without_id;
use crate::routing::RANGE_CONCURRENCY_MAX;
use crate::routing::leader::AttemptError;
use crate::strong::StrongPath;
use crate::strong::write::Write;

/// Most leases with the same ID whose keys one step deletes.
const SAME_ID_LEASES_MAX: usize = 64;

impl StrongPath {
    /// Deletes the keys of ended leases with this ID in all ranges, and returns their number.
    ///
    /// # Errors
    ///
    /// A range did not respond in time. The others may have deleted their keys.
    #[boxed_future]
    pub(crate) async fn delete_leased_keys(
        &self,
        keyspace: &str,
        id: LeaseId,
        deadline: Instant,
    ) -> Result<u64, GatewayError> {
        let (step, mut deleted) = (Step::EndLease(id.0), 0);
        loop {
            let catalog = self.node.catalog();
            let ranges = &any_keyspace(&catalog, keyspace)?.ranges;
            let mut steps = Vec::with_capacity(ranges.len());
            for range in ranges {
                steps.push(self.run_step(range, &step, deadline));
            }
            let mut responses = stream::iter(steps).buffer_unordered(RANGE_CONCURRENCY_MAX);
            let mut failure = None;
            while let Some(response) = responses.next().await {
                match response {
                    Ok(Answer::Deleted(keys)) => deleted += keys,
                    Ok(_) => {
                        return Err(GatewayError::internal("unexpected response to a revocation"));
                    }
                    Err(error) => failure = Some(error),
                }
            }
            match failure {
                None => return Ok(deleted),
                Some(GatewayError::RangeEnded { range, .. }) if Instant::now() < deadline => {
                    self.router.wait_for_successors(range).await;
                }
                Some(error) => return Err(error),
            }
        }
    }

    /// Deletes a committed write's keys if their lease ended while the write was in flight. The revocation may
    /// have visited their range too early. `is_one_range`: all keys are in `write.range`, whose log checks
    /// its own leases. Takes at most half of the remaining time, and leaves failures to `foreign_leases`.
    #[boxed_future]
    pub(crate) async fn confirm_leases(&self, write: &Write<'_>, is_one_range: bool) {
        let catalog = self.node.catalog();
        let found = catalog.range(write.range.id).filter(|_| write.context.forwarded.is_none());
        let Some((keyspace, _)) = found else {
            return;
        };
        let context = write.context.until(before_fallback(write.context.deadline, Duration::MAX));
        for id in write.leases.iter().copied() {
            let (home, _) = keyspace.route(&id.home_key());
            if is_one_range && home.id == write.range.id || context.is_expired() {
                continue;
            }
            let request = v1::LeaseShowRequest {
                keyspace: keyspace.name.clone(),
                id: id.0,
                ..v1::LeaseShowRequest::default()
            };
            let shown = self.show_in_range(keyspace, home, request, context).await;
            if shown.is_err_and(|error| error.reason() == Some(Reason::LeaseNotFound))
                && let Err(error) =
                    self.delete_leased_keys(&keyspace.name, id, context.deadline).await
            {
                tracing::debug!(%id, %error, "failed to delete keys of an ended lease");
            }
        }
    }

    /// One range's part of [`StrongPath::delete_leased_keys`], on its leader.
    #[boxed_future]
    pub(crate) async fn end_lease_locally(
        &self,
        group: &Group,
        id: LeaseId,
        deadline: Instant,
    ) -> Result<u64, AttemptError> {
        // Also waits for committed transactions that have not attached their keys here yet.
        group.read_barrier(deadline).await?;
        let first = LeaseKey { id, granted: Revision::ZERO };
        let mut leases = group.foreign_leases(Some(first), SAME_ID_LEASES_MAX);
        leases.retain(|lease| lease.id == id);
        if leases.is_empty() {
            return Ok(0);
        }
        let catalog = self.node.catalog();
        let (keyspace, _) =
            catalog.range(group.range_id()).ok_or(AttemptError::Redirect { hint: None })?;
        let (home, _) = keyspace.route(&id.home_key());
        self.delete_keys_if_ended(keyspace, home, group, &leases, deadline).await
    }

    /// Asks `home` which of its `leases` have ended, and deletes their keys in `group`, which this node must
    /// lead. Returns the number of keys.
    #[boxed_future]
    pub(crate) async fn delete_keys_if_ended(
        &self,
        keyspace: &KeyspaceView,
        home: &RangeView,
        group: &Group,
        leases: &[LeaseKey],
        deadline: Instant,
    ) -> Result<u64, AttemptError> {
        let named =
            leases.iter().map(|name| v1::LeaseNamed { id: name.id.0, granted: name.granted.0 });
        let request = v1::LeaseShowRequest {
            keyspace: keyspace.name.clone(),
            range: home.id.0,
            named: named.collect(),
            ..v1::LeaseShowRequest::default()
        };
        let context = Context::new(Instant::now(), deadline);
        let response = self.show_in_range(keyspace, home, request, context).await;
        let ended = response.map_err(AttemptError::Retryable)?.over;
        if ended.is_empty() {
            return Ok(0);
        }
        let items =
            ended.iter().map(|lease| lease_cut::Item { id: lease.id, granted: lease.granted });
        let cut = LeaseCut { items: items.collect() };
        let command = command_without_id(command::Operation::LeaseCut(cut));
        Ok(match group.propose(command, deadline).await?.applied.outcome {
            ApplyOutcome::Written { deleted, .. } => deleted,
            _ => 0,
        })
    }
}
