//! Waits until all primaries hold the writes of a session token or a causal context. In a mixed keyspace,
//! each primary's log must also have committed them.
//!
//! This module only waits. Replication, hinted handoff, repair and absorption move the data.

use bytes::Bytes;
use futures::StreamExt;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_cluster::transport::CallError;
use quorate_eventual::EventualError;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::causal::{Context as Sealed, Dots};
use quorate_types::{Mode, NodeId, RangeId, Revision, boxed_future};
use tokio::time::Instant;

use crate::causality::session::{Session, describe_missing};
use crate::eventual::EventualPath;
use crate::request::context::Context;
use crate::request::errors::{GatewayError, MissingWrites};
use crate::request::key::{KeyRef, keyspace};
use crate::request::session_token::SeenWrites;
use crate::request::validate;
use crate::timers::{Backoff, CATCH_UP_TIMEOUT, PAUSE_MAX};

/// Maximum number of replicas that are asked at a time.
const CONCURRENT_POLLS_MAX: usize = 64;

/// The awaited writes of one range.
struct RangeWrites<'a> {
    range: &'a RangeView,
    seen: SeenWrites,
    /// The encoded key, if a context is awaited.
    key: Option<Bytes>,
}

/// The awaited writes of all ranges.
struct AwaitedWrites<'a> {
    keyspace: &'a KeyspaceView,
    session: Session,
    ranges: Vec<RangeWrites<'a>>,
}

impl EventualPath {
    /// Waits until all primaries hold the writes of the request's token or context.
    ///
    /// # Errors
    ///
    /// `NOT_CONVERGED`, which lists the missing writes by primary; an invalid token or context.
    #[boxed_future]
    pub(crate) async fn await_converged(
        &self,
        request: v1::AwaitConvergedRequest,
        context: Context,
    ) -> Result<v1::AwaitConvergedResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        let awaited = self.decode_awaited_writes(keyspace, &request)?;
        if let Some(forwarded) = context.forwarded {
            let range = forwarded.range;
            // The sender's catalog differs from this node's, which has nothing to check under that ID.
            if !keyspace.ranges.iter().any(|known| known.id == range) {
                return Err(GatewayError::RangeMoved { range });
            }
            let writes = awaited.ranges.iter();
            let writes = writes.filter(|writes| writes.range.id == forwarded.range);
            let revision = self.await_all_local(&awaited, writes, context.deadline).await?;
            return Ok(self.converged_response(&awaited, &[(forwarded.range, revision)], &[]));
        }
        let mut polls = Vec::new();
        for writes in &awaited.ranges {
            for node in &writes.range.replicas {
                polls.push(self.poll_replica(&awaited, writes, *node, &request, context.deadline));
            }
        }
        let results: Vec<_> =
            futures::stream::iter(polls).buffer_unordered(CONCURRENT_POLLS_MAX).collect().await;
        let (mut confirmed, mut lacking) = (Vec::new(), Vec::new());
        for result in results {
            match result {
                Ok(result) => confirmed.push(result),
                Err(missing) => lacking.push(missing),
            }
        }
        let catalog = self.node.catalog();
        if let Some(missing) = lacking.iter().find(|missing| catalog.has_ended(missing.range)) {
            let (range, handle) = (missing.range, None);
            return Err(GatewayError::RangeEnded { range, handle });
        }
        if !lacking.is_empty() {
            lacking.sort_by_key(|missing| (missing.range, missing.node));
            return Err(GatewayError::NotConverged { lacking });
        }
        let nodes: Vec<NodeId> = confirmed.iter().map(|(node, _, _)| *node).collect();
        let ranges: Vec<_> =
            confirmed.iter().map(|(_, range, revision)| (*range, *revision)).collect();
        Ok(self.converged_response(&awaited, &ranges, &nodes))
    }

    /// Decodes the request's token or context.
    fn decode_awaited_writes<'a>(
        &self,
        keyspace: &'a KeyspaceView,
        request: &v1::AwaitConvergedRequest,
    ) -> Result<AwaitedWrites<'a>, GatewayError> {
        let consistency = v1::Consistency {
            session_token: request.session_token.clone(),
            ..v1::Consistency::default()
        };
        let session = self.causality.session(keyspace, Some(&consistency))?;
        let range_writes = match (session.has_token(), request.context.is_empty()) {
            (true, true) => {
                let ranges = keyspace.ranges.iter();
                let seen = ranges.filter(|range| session.has_seen(range.id));
                let range_writes_of = |range: &'a RangeView| RangeWrites {
                    range,
                    seen: session.required(range.id).into_owned(),
                    key: None,
                };
                seen.map(range_writes_of).collect()
            }
            (false, false) => vec![self.writes_of_context(keyspace, request)?],
            (true, false) | (false, true) => {
                let problem = "specify either a session token, or a key and its context";
                return Err(GatewayError::field("session_token", problem));
            }
        };
        Ok(AwaitedWrites { keyspace, session, ranges: range_writes })
    }

    fn writes_of_context<'a>(
        &self,
        keyspace: &'a KeyspaceView,
        request: &v1::AwaitConvergedRequest,
    ) -> Result<RangeWrites<'a>, GatewayError> {
        validate::key("key", &request.key, &keyspace.options)?;
        let (range, key) = keyspace.route(&request.key);
        let key_ref = KeyRef { keyspace, range, user_key: &request.key, key: key.clone() };
        let dots = key_ref.with_binding(self.node.cluster(), |binding| {
            Sealed(request.context.clone()).open(binding)
        });
        let dots = dots.map_err(EventualError::from)?;
        Ok(RangeWrites { range, seen: SeenWrites::from_context(&dots), key: Some(key) })
    }

    fn converged_response(
        &self,
        awaited: &AwaitedWrites<'_>,
        ranges: &[(RangeId, Revision)],
        nodes: &[NodeId],
    ) -> v1::AwaitConvergedResponse {
        let mut replicas: Vec<u64> = nodes.iter().map(|node| node.0).collect();
        replicas.sort_unstable();
        replicas.dedup();
        let revision = ranges.iter().map(|(_, revision)| revision.0).max();
        // Without a log, there is no revision that could replace the dots.
        let token = match awaited.keyspace.options.mode {
            Mode::Strong | Mode::Mixed => {
                awaited.session.token_after_commit(ranges.iter().copied())
            }
            Mode::Eventual => awaited.session.token_after_commit(std::iter::empty()),
        };
        v1::AwaitConvergedResponse {
            receipt: Some(v1::Receipt {
                node: self.node.node_id().0,
                replicas,
                revision: revision.unwrap_or(0),
                session_token: token,
                ..v1::Receipt::default()
            }),
        }
    }

    /// Polls one primary until it holds the awaited writes. Returns its log's revision at that point.
    async fn poll_replica(
        &self,
        awaited: &AwaitedWrites<'_>,
        writes: &RangeWrites<'_>,
        node: NodeId,
        request: &v1::AwaitConvergedRequest,
        deadline: Instant,
    ) -> Result<(NodeId, RangeId, Revision), MissingWrites> {
        let (range, mut backoff) = (writes.range.id, Backoff::default());
        loop {
            let until = deadline.min(Instant::now() + self.node.scaled_timeout(CATCH_UP_TIMEOUT));
            let result = if node == self.node.node_id() {
                let local = self.await_all_local(awaited, std::iter::once(writes), until);
                local.await.map_err(|error| error.to_string())
            } else {
                self.poll_remote_replica(node, range, request, until).await
            };
            let description = match result {
                Ok(revision) => return Ok((node, range, revision)),
                Err(reason) => reason,
            };
            // A last attempt that is too short for a response would replace the description.
            let last_start = deadline - PAUSE_MAX;
            if self.node.catalog().has_ended(range) || !backoff.wait(None, last_start).await {
                return Err(MissingWrites { node, range, description });
            }
        }
    }

    async fn poll_remote_replica(
        &self,
        node: NodeId,
        range: RangeId,
        request: &v1::AwaitConvergedRequest,
        until: Instant,
    ) -> Result<Revision, String> {
        let request = Request::AwaitConverged(request.clone());
        let context = Context::new(Instant::now(), until);
        let response = self.router.forward(node, range, request, &context).await;
        let response = response.map_err(|error| match error {
            CallError::NotSent(_) => "cannot be reached".to_owned(),
            error => error.to_string(),
        })?;
        if response.has_ended {
            self.node.record_ended(range);
        }
        match response.response.and_then(|response| response.response) {
            Some(Response::AwaitConverged(done)) => {
                let receipt = done.receipt.unwrap_or_default();
                Ok(Revision(receipt.revision))
            }
            Some(Response::Error(error)) => Err(error.message),
            Some(_) | None => Err("unexpected response type".to_owned()),
        }
    }

    /// Waits until the local replicas hold the awaited writes.
    async fn await_all_local<'a>(
        &self,
        awaited: &AwaitedWrites<'_>,
        ranges: impl Iterator<Item = &'a RangeWrites<'a>>,
        deadline: Instant,
    ) -> Result<Revision, GatewayError> {
        let mut revision = Revision::ZERO;
        for writes in ranges {
            revision = revision.max(self.await_local(awaited, writes, deadline).await?);
        }
        Ok(revision)
    }

    async fn await_local(
        &self,
        awaited: &AwaitedWrites<'_>,
        writes: &RangeWrites<'_>,
        deadline: Instant,
    ) -> Result<Revision, GatewayError> {
        self.causality.advance_for_session(&awaited.session, writes.range.id);
        let mut backoff = Backoff::default();
        loop {
            let (missing, revision) = self.missing_writes(awaited.keyspace, writes)?;
            if missing.is_empty() {
                return Ok(revision);
            }
            if !backoff.wait(self.node.group(writes.range.id).as_deref(), deadline).await {
                return Err(GatewayError::NotConverged {
                    lacking: vec![MissingWrites {
                        node: self.node.node_id(),
                        range: writes.range.id,
                        description: missing,
                    }],
                });
            }
        }
    }

    /// Describes the writes of a range that this node lacks, and returns its log's revision.
    fn missing_writes(
        &self,
        keyspace: &KeyspaceView,
        writes: &RangeWrites<'_>,
    ) -> Result<(String, Revision), GatewayError> {
        let (range, seen, key) = (writes.range.id, &writes.seen, writes.key.as_deref());
        if keyspace.options.mode == Mode::Eventual {
            let missing = match key {
                Some(key) => self.eventual_store.missing_dots_of_key(range, key, &seen.dots)?,
                None => self.eventual_store.missing_dots(range, &seen.dots)?,
            };
            return Ok((describe_missing(&missing), Revision::ZERO));
        }
        let Some(group) = self.node.group(range) else {
            return Ok(("has no replica yet".to_owned(), Revision::ZERO));
        };
        let missing: Dots = group.uncommitted(key, &seen.dots);
        let revision = group.last_committed();
        if !missing.is_empty() {
            if group.is_leader() {
                self.eventual_store.hasten_absorption();
            }
            return Ok((format!("uncommitted {}", describe_missing(&missing)), revision));
        }
        if group.closed().max(revision) < seen.revision {
            return Ok((format!("the log up to {}", seen.revision), revision));
        }
        Ok((String::new(), revision))
    }
}
