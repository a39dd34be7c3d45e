//! Linearizable updates of counters, sets and maps. The log plans each one against the committed state, and
//! applies its request ID once.

use bytes::Bytes;
use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::changes;
use quorate_proto::internal::{Update, command};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::causal::Dots;
use quorate_types::{ExpiryClock, Revision, boxed_future};
use tokio::time::Instant;

use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;
use crate::request::key::KeyRef;
use crate::strong::StrongPath;
use crate::strong::write::CommittedWrite;

/// The ID of an update, in the form `NODE.INCARNATION:COUNTER` that programs expect at every level. It is the
/// revision in seconds and microseconds, after a node ID that no node has.
fn write_id_of(revision: Revision) -> String {
    format!("0.{}:{}", revision.0 / 1_000_000, revision.0 % 1_000_000)
}

impl StrongPath {
    /// Commits a validated update, and returns the key's value at the update's revision. `ttl` is in
    /// microseconds; zero: none.
    ///
    /// # Errors
    ///
    /// See [`GatewayError`]; the outcome is unknown only where the error says so.
    #[boxed_future]
    pub(crate) async fn update(
        &self,
        keyspace: &KeyspaceView,
        request: &v1::UpdateRequest,
        ttl: u64,
        context: Context,
    ) -> Result<v1::UpdateResponse, GatewayError> {
        let mut write = self.prepare_write(
            keyspace,
            &request.key,
            request.consistency.as_ref(),
            request.request_id.as_ref(),
            context,
        )?;
        write.reads_state = true;
        let key_ref =
            KeyRef { keyspace, range: write.range, user_key: &request.key, key: write.key.clone() };
        let seen = self.causality.decode_context(&key_ref, request.context.as_ref())?;
        if let Some(seen) = &seen {
            let removes = changes::from_wire(request.change.as_ref())?.removes();
            self.commit_seen(&key_ref, seen, removes, &write.context).await?;
        }
        let seen: Option<Bytes> = seen.as_ref().map(Dots::to_bytes);
        let operation = || {
            command::Operation::Update(Box::new(Update {
                key: write.key.clone(),
                conflict: keyspace.options.conflict.to_string(),
                change: request.change.clone(),
                ttl,
                seen: seen.clone(),
                ..Update::default()
            }))
        };
        let resend = || {
            Request::Update(v1::UpdateRequest {
                consistency: write.consistency(),
                request_id: write.request_id(),
                ..request.clone()
            })
        };
        let respond =
            |committed: CommittedWrite<'_>| self.update_response(request, &key_ref, committed);
        self.commit_write(&write, operation, respond, resend).await
    }

    /// Commits the tentative writes in a client's context: the log can replace only the parts that it has.
    ///
    /// # Errors
    ///
    /// `NOT_CAUGHT_UP` if the update `removes` parts, and the local replica does not get those writes in time. Any other
    /// update keeps them as siblings. A node without a replica leaves the check to the leader.
    async fn commit_seen(
        &self,
        key_ref: &KeyRef<'_>,
        seen: &Dots,
        removes: bool,
        context: &Context,
    ) -> Result<(), GatewayError> {
        let (range, key) = (key_ref.range.id, &key_ref.key);
        let group = self.node.group(range);
        if let Some(group) = group.as_ref().filter(|_| removes) {
            let until = context.deadline - (context.deadline - Instant::now()) / 2;
            let missing = self.causality.await_commits(group, Some(key), seen, until).await;
            if !missing.is_empty() {
                return Err(GatewayError::SessionBehind { range, missing: Box::new(missing) });
            }
        } else if context.forwarded.is_none()
            && group.is_none_or(|group| !group.uncommitted(Some(key), seen).is_empty())
            && let Err(error) = self.eventual_store.fence(range, key, context.deadline).await
        {
            tracing::debug!(%range, %error, "failed to fence the context of an update");
        }
        Ok(())
    }

    fn update_response(
        &self,
        request: &v1::UpdateRequest,
        key_ref: &KeyRef<'_>,
        committed: CommittedWrite<'_>,
    ) -> Result<v1::UpdateResponse, GatewayError> {
        let CommittedWrite { group, proposed, mut receipt } = committed;
        group.count_request(Some(&key_ref.key));
        let revision = proposed.applied.revision;
        let dot = write_id_of(revision);
        // The log has left out the parts that had expired.
        let state = match group.state_after(&key_ref.key, proposed.applied) {
            Some(state) => state,
            // A later sum could be another increment's result too.
            None if changes::increments(request.change.as_ref()) => {
                return Err(GatewayError::ResultCollected { at: revision });
            }
            None => group.committed(&key_ref.key).map_err(from_engine_error)?.state,
        };
        let source = self.causality.context_source(group.range_id(), state.live());
        receipt.context = self.causality.seal_context(key_ref, state.context(), source);
        receipt.siblings = u32::try_from(self.causality.count_siblings(key_ref.keyspace, &state))
            .unwrap_or(u32::MAX);
        Ok(v1::UpdateResponse {
            typed: self.causality.resulting_typed_value(
                key_ref.keyspace,
                &state,
                ExpiryClock::BEFORE_ALL,
            )?,
            receipt: Some(receipt),
            dot,
        })
    }
}
