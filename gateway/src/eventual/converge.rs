//! Waits until all primaries hold the writes of a session token or a causal context. In a mixed keyspace,
//! each primary's log must also have committed them.
//!
//! This module only waits. Replication, hinted handoff, repair and absorption move the data.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_cluster::transport::CallError;
use quorate_eventual::EventualError;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::causal::{Context as Sealed, Dots};
use quorate_types::{Mode, NodeId, RangeId, Revision, boxed_future};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::errors::{GatewayError, Lack};
use crate::request::key::{KeyRef, keyspace};
use crate::request::session_token::Seen;
use crate::request::validate;
use crate::strong::session::{Session, in_words};

/// Maximum number of replicas that are asked at a time.
const ASKED_MAX: usize = 64;
/// Maximum time that a replica waits before it reports the writes it lacks.
const HERE_MAX: Duration = Duration::from_millis(500);
/// Interval at which a replica rechecks its state.
const LOOK_PAUSE: Duration = Duration::from_millis(10);
/// Pause before a replica that did not confirm is asked again.
const ASK_PAUSE: Duration = Duration::from_millis(50);

/// The awaited writes of one range.
struct Named<'a> {
    range: &'a RangeView,
    seen: Seen,
    /// The encoded key, if a context is awaited.
    key: Option<Bytes>,
}

/// The awaited writes of all ranges.
struct Awaited<'a> {
    keyspace: &'a KeyspaceView,
    session: Session,
    named: Vec<Named<'a>>,
}

impl Gateway {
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
        let catalog = self.node().catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        let awaited = self.awaited(keyspace, &request)?;
        if let Some(forwarded) = context.forwarded {
            let range = forwarded.range;
            // The sender's catalog differs from this node's, which has nothing to check under that ID.
            if !keyspace.ranges.iter().any(|known| known.id == range) {
                return Err(GatewayError::RangeMoved { range });
            }
            let named = awaited.named.iter();
            let named = named.filter(|named| named.range.id == forwarded.range);
            let revision = self.all_here(&awaited, named, context.deadline).await?;
            return Ok(self.converged(&awaited, &[(forwarded.range, revision)], &[]));
        }
        let mut asked = Vec::new();
        for named in &awaited.named {
            for node in &named.range.replicas {
                asked.push(self.ask_until(&awaited, named, *node, &request, context.deadline));
            }
        }
        let told: Vec<_> = futures::stream::iter(asked)
            .buffer_unordered(ASKED_MAX)
            .collect()
            .await;
        let (mut held, mut lacking) = (Vec::new(), Vec::new());
        for one in told {
            match one {
                Ok(one) => held.push(one),
                Err(lack) => lacking.push(lack),
            }
        }
        let catalog = self.node().catalog();
        if let Some(lack) = lacking.iter().find(|lack| catalog.has_ended(lack.range)) {
            let (range, handle) = (lack.range, None);
            return Err(GatewayError::RangeEnded { range, handle });
        }
        if !lacking.is_empty() {
            lacking.sort_by_key(|lack| (lack.range, lack.node));
            return Err(GatewayError::NotConverged { lacking });
        }
        let nodes: Vec<NodeId> = held.iter().map(|(node, _, _)| *node).collect();
        let ranges: Vec<_> = held
            .iter()
            .map(|(_, range, revision)| (*range, *revision))
            .collect();
        Ok(self.converged(&awaited, &ranges, &nodes))
    }

    /// Decodes the request's token or context.
    fn awaited<'a>(
        &self,
        keyspace: &'a KeyspaceView,
        request: &v1::AwaitConvergedRequest,
    ) -> Result<Awaited<'a>, GatewayError> {
        let wished = v1::Consistency {
            session_token: request.session_token.clone(),
            ..v1::Consistency::default()
        };
        let session = self.session(keyspace, Some(&wished))?;
        let named = match (session.is_some(), request.context.is_empty()) {
            (true, true) => {
                let ranges = keyspace.ranges.iter();
                let seen = ranges.filter(|range| session.has_seen(range.id));
                let of_range = |range: &'a RangeView| Named {
                    range,
                    seen: session.wanted(range.id),
                    key: None,
                };
                seen.map(of_range).collect()
            }
            (false, false) => vec![self.named_by_context(keyspace, request)?],
            (true, false) | (false, true) => {
                let problem = "specify either a session token, or a key and its context";
                return Err(GatewayError::field("session_token", problem));
            }
        };
        Ok(Awaited {
            keyspace,
            session,
            named,
        })
    }

    fn named_by_context<'a>(
        &self,
        keyspace: &'a KeyspaceView,
        request: &v1::AwaitConvergedRequest,
    ) -> Result<Named<'a>, GatewayError> {
        validate::key("key", &request.key, &keyspace.options)?;
        let (range, key) = keyspace.route(&request.key);
        let place = KeyRef {
            keyspace,
            range,
            user_key: &request.key,
            key: key.clone(),
        };
        let dots = place.with_binding(self.node().cluster(), |binding| {
            Sealed(request.context.clone()).open(binding)
        });
        let dots = dots.map_err(EventualError::from)?;
        Ok(Named {
            range,
            seen: Seen::of_context(&dots),
            key: Some(key),
        })
    }

    fn converged(
        &self,
        awaited: &Awaited<'_>,
        ranges: &[(RangeId, Revision)],
        nodes: &[NodeId],
    ) -> v1::AwaitConvergedResponse {
        let mut replicas: Vec<u64> = nodes.iter().map(|node| node.0).collect();
        replicas.sort_unstable();
        replicas.dedup();
        let revision = ranges.iter().map(|(_, revision)| revision.0).max();
        // Without a log, there is no revision that could replace the dots.
        let token = match awaited.keyspace.options.mode {
            Mode::Strong | Mode::Mixed => awaited.session.settled(ranges.iter().copied()),
            Mode::Eventual => awaited.session.settled(std::iter::empty()),
        };
        v1::AwaitConvergedResponse {
            receipt: Some(v1::Receipt {
                node: self.node_id().0,
                replicas,
                revision: revision.unwrap_or(0),
                session_token: token,
                ..v1::Receipt::default()
            }),
        }
    }

    /// Polls one primary until it holds the awaited writes. Returns its log's revision at that point.
    async fn ask_until(
        &self,
        awaited: &Awaited<'_>,
        named: &Named<'_>,
        node: NodeId,
        request: &v1::AwaitConvergedRequest,
        deadline: Instant,
    ) -> Result<(NodeId, RangeId, Revision), Lack> {
        let range = named.range.id;
        loop {
            let until = deadline.min(Instant::now() + self.node().time_for(HERE_MAX));
            let told = if node == self.node_id() {
                let here = self.all_here(awaited, std::iter::once(named), until);
                here.await.map_err(|error| error.to_string())
            } else {
                self.ask_there(node, range, request, until).await
            };
            let again = Instant::now() + ASK_PAUSE;
            match told {
                Ok(revision) => return Ok((node, range, revision)),
                Err(why) if again >= deadline || self.node().catalog().has_ended(range) => {
                    return Err(Lack { node, range, why });
                }
                Err(_) => tokio::time::sleep_until(again).await,
            }
        }
    }

    async fn ask_there(
        &self,
        node: NodeId,
        range: RangeId,
        request: &v1::AwaitConvergedRequest,
        until: Instant,
    ) -> Result<Revision, String> {
        let request = Request::AwaitConverged(request.clone());
        let left = until.saturating_duration_since(Instant::now());
        let context = Context::new(Instant::now(), until);
        let answer = self.forward(node, range, request, &context, left).await;
        let answer = answer.map_err(|error| match error {
            CallError::NotSent(_) => "cannot be reached".to_owned(),
            error => error.to_string(),
        })?;
        if answer.has_ended {
            self.node().note_ended(range);
        }
        match answer.response.and_then(|answer| answer.response) {
            Some(Response::AwaitConverged(done)) => {
                let receipt = done.receipt.unwrap_or_default();
                Ok(Revision(receipt.revision))
            }
            Some(Response::Error(error)) => Err(error.message),
            Some(_) | None => Err("unexpected response type".to_owned()),
        }
    }

    /// Waits until the local replicas hold the awaited writes.
    async fn all_here<'a>(
        &self,
        awaited: &Awaited<'_>,
        named: impl Iterator<Item = &'a Named<'a>>,
        deadline: Instant,
    ) -> Result<Revision, GatewayError> {
        let mut revision = Revision::ZERO;
        for one in named {
            revision = revision.max(self.is_here(awaited, one, deadline).await?);
        }
        Ok(revision)
    }

    async fn is_here(
        &self,
        awaited: &Awaited<'_>,
        named: &Named<'_>,
        deadline: Instant,
    ) -> Result<Revision, GatewayError> {
        self.advance_for_session(&awaited.session, named.range.id);
        loop {
            let (missing, revision) = self.lacks(awaited.keyspace, named)?;
            if missing.is_empty() {
                return Ok(revision);
            }
            let again = Instant::now() + LOOK_PAUSE;
            if again >= deadline {
                return Err(GatewayError::NotConverged {
                    lacking: vec![Lack {
                        node: self.node_id(),
                        range: named.range.id,
                        why: missing,
                    }],
                });
            }
            tokio::time::sleep_until(again).await;
        }
    }

    /// Describes the writes of a range that this node lacks, and returns its log's revision.
    fn lacks(
        &self,
        keyspace: &KeyspaceView,
        named: &Named<'_>,
    ) -> Result<(String, Revision), GatewayError> {
        let (range, seen, key) = (named.range.id, &named.seen, named.key.as_deref());
        if keyspace.options.mode == Mode::Eventual {
            let missing = match key {
                Some(key) => self.eventual().lacking_of_key(range, key, &seen.dots)?,
                None => self.eventual().lacking(range, &seen.dots)?,
            };
            return Ok((in_words(&missing), Revision::ZERO));
        }
        let Some(group) = self.node().group(range) else {
            return Ok(("has no replica yet".to_owned(), Revision::ZERO));
        };
        let missing: Dots = group.uncommitted(key, &seen.dots);
        let revision = group.last_committed();
        if !missing.is_empty() {
            return Ok((format!("uncommitted {}", in_words(&missing)), revision));
        }
        if group.closed().max(revision) < seen.revision {
            return Ok((format!("the log up to {}", seen.revision), revision));
        }
        Ok((String::new(), revision))
    }
}
