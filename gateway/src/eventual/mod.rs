//! Requests to the eventual store: chooses the coordinator, builds the client's response, and encodes and
//! decodes causal contexts. Storage, replication and merging are in `quorate_eventual`.

mod attempts;
pub(crate) mod converge;
pub(crate) mod ladder;
mod late_merges;
mod pages;
mod placements;
pub(crate) mod raft_adapter;
mod split_retries;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_eventual::{
    EventualError, EventualNode, Fallback, ReadRequest, ReadResult, WriteRequest, WriteResult,
    WriteRung,
};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::RaftNode;
use quorate_types::causal::{Dot, KeyState, TOMBSTONE_EXPIRY, Update};
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{ConflictPolicy, Copies, ExpiryClock, Mode, NodeId, ReadLevel, Revision};
use tokio::time::Instant;

use crate::causality::Causality;
use crate::causality::session::{Session, Views, describe_missing};
use crate::causality::write_context::WrittenKey;
use crate::request::consistency::{self, EventualPlan};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::{KeyRef, range_of};
use crate::request::put_expiry::{Expiry, is_merge};
use crate::request::receipt::as_micros;
use crate::request::request_ids::{WriteId, forwarded_request_id};
use crate::request::response::OperationResponse;
use crate::request::session_token::SeenWrites as SessionSeen;
use crate::routing::Router;
use crate::routing::coordinator::{ResendPolicy, adjust_for_lost_attempt};
use crate::routing::coordinator_choice::Quorum;
use crate::{metrics, planted_bugs};

/// A write of the eventual store.
pub(crate) struct EventualWrite<'a> {
    pub(crate) key_ref: KeyRef<'a>,
    pub(crate) session: Session,
    pub(crate) plan: &'a EventualPlan,
    pub(crate) update: Update,
    /// The encoded causal context, if the client sent one.
    pub(crate) context: Option<&'a Bytes>,
    pub(crate) expiry: Expiry,
    /// Whether `expiry` is that of the values that the client has read with `context`.
    pub(crate) is_merge: bool,
    pub(crate) request_id: Option<&'a v1::RequestId>,
}

/// The result of an eventual write.
pub(crate) struct EventualWriteResult {
    pub(crate) dot: String,
    pub(crate) state: KeyState,
    /// The clock by which the session reads `state`.
    pub(crate) clock: ExpiryClock,
    /// The write was a delete of a key that existed, and the key is gone.
    pub(crate) has_deleted_key: bool,
    pub(crate) receipt: v1::Receipt,
}

/// The writes that a session has seen once a write returns. An update of a typed key returns the key's
/// resulting value, so it also counts as a read.
fn seen_by_writer(write: &EventualWrite<'_>, done: &WriteResult) -> SessionSeen {
    let mut of_key = SessionSeen {
        revision: done.committed.unwrap_or(Revision::ZERO),
        ..SessionSeen::default()
    };
    match write.update {
        Update::Put(_) | Update::Delete | Update::Assigned(_) => {}
        Update::PutLatest(_)
        | Update::Increment(_)
        | Update::Add(_)
        | Update::Remove(_)
        | Update::Fields(_) => of_key.merge(&SessionSeen::from_context(done.state.context())),
    }
    let mut seen = SessionSeen::written(&done.dots);
    if of_key != SessionSeen::default() {
        seen.merge(&of_key.for_key(&write.key_ref.key));
    }
    seen
}

/// The `fallback` field of a receipt.
fn fallback_name(fallback: Option<Fallback>) -> String {
    fallback.map_or("", Fallback::as_str).to_owned()
}

/// Reads and writes through the coordinators of the eventual store.
pub(crate) struct EventualPath {
    node: RaftNode,
    eventual_store: EventualNode,
    router: Arc<Router>,
    causality: Arc<Causality>,
}

impl EventualPath {
    pub(crate) fn new(
        node: RaftNode,
        eventual_store: EventualNode,
        router: Arc<Router>,
        causality: Arc<Causality>,
    ) -> EventualPath {
        EventualPath { node, eventual_store, router, causality }
    }

    fn eventual_receipt(
        &self,
        range: &RangeView,
        rung: v1::Rung,
        (primaries, stand_ins): (&[NodeId], &[NodeId]),
        context: &Context,
    ) -> v1::Receipt {
        let local_id = self.node.node_id();
        let role =
            if range.replicas.contains(&local_id) { v1::Role::Primary } else { v1::Role::StandIn };
        v1::Receipt {
            level: Some(rung),
            node: local_id.0,
            role: role as i32,
            replicas: primaries.iter().map(|node| node.0).collect(),
            stand_ins: stand_ins.iter().map(|node| node.0).collect(),
            range: range.id.0,
            micros: Some(v1::Micros {
                total: as_micros(context.arrived.elapsed()),
                ..v1::Micros::default()
            }),
            ..v1::Receipt::default()
        }
    }

    /// Writes one key in the eventual store.
    pub(crate) async fn write<T: OperationResponse>(
        &self,
        write: &EventualWrite<'_>,
        context: &Context,
        request: impl Fn(Option<v1::RequestId>) -> Request,
        respond: impl FnOnce(EventualWriteResult) -> Result<T, GatewayError>,
    ) -> Result<T, GatewayError> {
        let lost = AtomicBool::new(false);
        let written = self.attempt_write(write, &lost, context, request, respond);
        adjust_for_lost_attempt(written.await, &lost)
    }

    async fn attempt_write<T: OperationResponse>(
        &self,
        write: &EventualWrite<'_>,
        lost: &AtomicBool,
        context: &Context,
        request: impl Fn(Option<v1::RequestId>) -> Request,
        respond: impl FnOnce(EventualWriteResult) -> Result<T, GatewayError>,
    ) -> Result<T, GatewayError> {
        let key_ref = &write.key_ref;
        let id = self.causality.write_id_on_arrival(write.request_id, context)?;
        self.causality.refuse_skewed(&id)?;
        // A client that sends a request ID expects one application or an unknown outcome. Another coordinator would
        // assign another dot, and a client that has seen only the first dot would not replace that copy.
        let is_at_most_once = write.request_id.is_some() && !context.is_id_generated;
        let may_resend = write.update.is_repeatable() && !is_at_most_once;
        let resend_policy = if may_resend { ResendPolicy::WhenLost } else { ResendPolicy::Never };
        // After a lost response, the next coordinator gets a retry.
        let write_id = || {
            let own_retry = lost.load(Ordering::Relaxed).then(|| context.arrived.elapsed());
            WriteId { retry_age: id.retry_age.or(own_retry), ..id }
        };
        let request = || request(forwarded_request_id(&write_id()));
        let is_local = self.runs_ladder_locally(write, context);
        let (range, quorum) = (key_ref.range, Quorum::for_write(write.plan));
        let forward = || {
            self.router.forward_to_coordinator(
                range,
                context,
                quorum,
                resend_policy,
                lost,
                &request,
            )
        };
        if !is_local && let Some(done) = forward().await? {
            return Ok(done);
        }
        let seen = self.causality.decode_context(key_ref, write.context)?;
        let shown = write.context.and_then(|sealed| self.causality.shown_dot_of_context(sealed));
        self.causality.advance_for_session(&write.session, key_ref.range.id);
        let now = self.node.value_timestamp();
        let (expiry, read_at) = match seen.as_ref().filter(|_| write.is_merge) {
            Some(seen) => write.expiry.of_merge(key_ref, seen, &self.node),
            None => (write.expiry, Revision::ZERO),
        };
        let stores_tombstone = write.update == Update::Delete
            && key_ref.keyspace.options.conflict == ConflictPolicy::LastWriteWins
            && self.node.catalog().is_upgraded();
        let expiry = stores_tombstone
            .then_some(TOMBSTONE_EXPIRY)
            .or_else(|| expiry.to_stored(now, &self.node));
        let mut deadline = context.arrived;
        let mut until = |budget: Option<Duration>| {
            let next = budget.map_or(context.deadline, |budget| deadline + budget);
            deadline = next.min(context.deadline);
            deadline
        };
        let strong: Vec<Instant> = write.plan.strong.iter().copied().map(&mut until).collect();
        let rungs = write.plan.rungs.iter().map(|rung| WriteRung {
            copies: rung.copies,
            strict: rung.strict,
            ack: rung.ack,
            deadline: until(rung.budget),
        });
        let attempt = self.attempt_kind(&write_id(), now, context);
        let forwarded = context.forwarded.filter(|_| write.session.has_token());
        let sent_at = forwarded.and_then(|forwarded| self.sent_at_if_late(forwarded));
        let mut request = WriteRequest {
            range: key_ref.range.id,
            key: key_ref.key.clone(),
            update: write.update.clone(),
            seen,
            session: write.session.before_eventual_write(key_ref, context.deadline),
            sent_at,
            prompt_until: id.trusted_time.map(|it| it.saturating_add(CLOCK_OFFSET_MAX)),
            attempt,
            expiry,
            read_at,
            timestamp: now,
            author: context.author,
            request_id: Some((id.id, id.first_tried)),
            digest: context.digest,
            strong,
            rungs: rungs.collect(),
        };
        // A write that has spent all its budgets waiting would be stored, and then fail with an unknown outcome.
        let is_late =
            |rung: &WriteRung| rung.copies != Copies::One && rung.deadline <= Instant::now();
        if request.rungs.last().is_some_and(is_late) {
            return Err(GatewayError::TimedOut);
        }
        self.throttle_eventual_write(&request, context).await?;
        let done = self.write_through_splits(&mut request, context).await;
        // The replicas know the successors of a range that has just ended.
        if is_local
            && matches!(done, Err(EventualError::NoRange(_)))
            && let Some(done) = Box::pin(forward()).await?
        {
            return Ok(done);
        }
        respond(self.write_result(write, done?, shown, context)?)
    }

    /// Applies backpressure while disks are full or behind. A write of a `mixed` keyspace with a
    /// linearizable rung is throttled by the log instead.
    async fn throttle_eventual_write(
        &self,
        request: &WriteRequest,
        context: &Context,
    ) -> Result<(), GatewayError> {
        let bytes = request.key.len() + request.update.value_bytes();
        // An overlay copies a key's committed value to the WAL, even to remove a part of it.
        let seeds_overlay = || {
            let catalog = self.node.catalog();
            let mode = catalog.range(request.range).map(|(it, _)| it.options.mode);
            request.strong.is_empty()
                && mode == Some(Mode::Mixed)
                && request.update != Update::Delete
        };
        if quorate_raft::update_adds_data(&request.update) || seeds_overlay() {
            self.node.admit_data(request.range, bytes, context.deadline).await?;
        }
        if !request.strong.is_empty() {
            return Ok(());
        }
        let throttled = self.node.throttle_write(bytes, context.deadline).await;
        throttled.map_err(|full| GatewayError::memory_full(full.limit_bytes))
    }

    /// The result of a write. `shown` is the dot of a value that its context covers.
    fn write_result(
        &self,
        write: &EventualWrite<'_>,
        done: WriteResult,
        shown: Option<Dot>,
        context: &Context,
    ) -> Result<EventualWriteResult, GatewayError> {
        let key_ref = &write.key_ref;
        let rung = write.plan.rung_to_wire(done.rung);
        let rung = rung.ok_or_else(|| {
            GatewayError::internal("the write succeeded on a rung that was not requested")
        })?;
        let holders = (&done.tally.primaries[..], &done.tally.stand_ins[..]);
        let mut receipt = self.eventual_receipt(key_ref.range, rung, holders, context);
        // After a split or merge this is a successor of `key_ref.range`, with dots of its own.
        receipt.range = done.range.0;
        receipt.revision = done.committed.map_or(0, |revision| revision.0);
        receipt.failed = done.failed.iter().map(|reason| (*reason).to_owned()).collect();
        receipt.rung = u32::try_from(done.rung).unwrap_or(u32::MAX);
        receipt.replayed = done.replayed;
        receipt.tentative = done.is_tentative;
        receipt.fallback = fallback_name(done.fallback);
        receipt.siblings = self.causality.report_siblings(key_ref.keyspace, &done.state);
        receipt.context = if matches!(write.update, Update::Put(_) | Update::Delete) {
            let written = WrittenKey { range: done.range, state: &done.state, dots: &done.dots };
            self.causality.context_after_write(key_ref, write.context, &written)?
        } else {
            // The response of an update has the key's whole value.
            let source = self.causality.context_source(done.range, done.state.live());
            self.causality.seal_context(key_ref, &planted_bugs::context(&done.state), source)
        };
        let group = self.node.group(done.range);
        if let Some(group) = &group {
            group.count_request(Some(&key_ref.key));
        }
        receipt.session_missing = describe_missing(&done.session_missing);
        let clock = self.causality.read_clock(
            &write.session,
            key_ref.keyspace.options.conflict,
            &done.state,
        );
        let seen = || seen_by_writer(write, &done);
        receipt.session_token = write.session.token_after(done.range, seen, group.as_deref());
        if let Some(micros) = &mut receipt.micros {
            micros.disk = as_micros(done.stored_after);
        }
        let removal = done.removal.as_ref();
        Ok(EventualWriteResult {
            has_deleted_key: removal.is_some_and(|removal| removal.has_deleted_key(shown)),
            dot: done.dot.to_string(),
            state: done.state,
            clock,
            receipt,
        })
    }

    fn eventual_key_ref<'a>(
        keyspace: &'a KeyspaceView,
        user_key: &'a Bytes,
        context: &Context,
    ) -> Result<KeyRef<'a>, GatewayError> {
        let (range, key) = range_of(keyspace, user_key, context)?;
        Ok(KeyRef { keyspace, range, user_key, key })
    }

    /// Puts a key in the eventual store.
    pub(crate) async fn put(
        &self,
        keyspace: &KeyspaceView,
        plan: &EventualPlan,
        expiry: Expiry,
        request: &v1::PutRequest,
        context: Context,
    ) -> Result<v1::PutResponse, GatewayError> {
        let write = EventualWrite {
            key_ref: Self::eventual_key_ref(keyspace, &request.key, &context)?,
            session: self.causality.session(keyspace, request.consistency.as_ref())?,
            plan,
            update: Update::Put(request.value.clone()),
            context: request.context.as_ref(),
            expiry,
            is_merge: is_merge(request),
            request_id: request.request_id.as_ref(),
        };
        let resend = |request_id| Request::Put(v1::PutRequest { request_id, ..request.clone() });
        let respond = |written: EventualWriteResult| {
            Ok(v1::PutResponse {
                revision: written.receipt.revision,
                receipt: Some(written.receipt),
                dot: written.dot,
            })
        };
        self.write(&write, &context, resend, respond).await
    }

    /// Deletes a key in the eventual store.
    pub(crate) async fn delete(
        &self,
        keyspace: &KeyspaceView,
        plan: &EventualPlan,
        request: &v1::DeleteRequest,
        context: Context,
    ) -> Result<v1::DeleteResponse, GatewayError> {
        let write = EventualWrite {
            key_ref: Self::eventual_key_ref(keyspace, &request.key, &context)?,
            session: self.causality.session(keyspace, request.consistency.as_ref())?,
            plan,
            update: Update::Delete,
            context: request.context.as_ref(),
            expiry: Expiry::Never,
            is_merge: false,
            request_id: request.request_id.as_ref(),
        };
        let resend =
            |request_id| Request::Delete(v1::DeleteRequest { request_id, ..request.clone() });
        let respond = |written: EventualWriteResult| {
            Ok(v1::DeleteResponse {
                deleted: u64::from(written.has_deleted_key),
                revision: written.receipt.revision,
                receipt: Some(written.receipt),
                dot: written.dot,
                ..v1::DeleteResponse::default()
            })
        };
        self.write(&write, &context, resend, respond).await
    }

    /// Changes a counter, set or map in the eventual store.
    pub(crate) async fn update(
        &self,
        keyspace: &KeyspaceView,
        plan: &EventualPlan,
        update: Update,
        ttl: u64,
        request: &v1::UpdateRequest,
        context: Context,
    ) -> Result<v1::UpdateResponse, GatewayError> {
        let write = EventualWrite {
            key_ref: Self::eventual_key_ref(keyspace, &request.key, &context)?,
            session: self.causality.session(keyspace, request.consistency.as_ref())?,
            plan,
            update,
            context: request.context.as_ref(),
            expiry: Expiry::from_ttl(ttl),
            is_merge: false,
            request_id: request.request_id.as_ref(),
        };
        let resend =
            |request_id| Request::Update(v1::UpdateRequest { request_id, ..request.clone() });
        let respond = |written: EventualWriteResult| {
            Ok(v1::UpdateResponse {
                typed: self.causality.resulting_typed_value(
                    keyspace,
                    &written.state,
                    written.clock,
                )?,
                receipt: Some(written.receipt),
                dot: written.dot,
            })
        };
        self.write(&write, &context, resend, respond).await
    }

    /// Reads one key in the eventual store.
    pub(crate) async fn get(
        &self,
        key_ref: &KeyRef<'_>,
        read: &Views<'_>,
        with_lease: bool,
        context: &Context,
        request: impl Fn() -> Request,
    ) -> Result<v1::GetResponse, GatewayError> {
        let strict = matches!(read.level, ReadLevel::StrictEventual(_));
        let quorum = Quorum { copies: read.copies, strict, is_write: false };
        if let Some(response) =
            self.router.forward_read(key_ref.range, context, quorum, request).await?
        {
            return Ok(response);
        }
        self.causality.advance_for_session(read.session, key_ref.range.id);
        let request = ReadRequest {
            range: key_ref.range.id,
            key: key_ref.key.clone(),
            copies: read.copies,
            strict,
            wanted: read.session.eventual_requirement(key_ref.range.id, context.deadline),
            deadline: context.deadline,
        };
        let done = self.eventual_store.read(request).await;
        let done = done.map_err(|error| self.router.convert_read_error(error, key_ref.range.id))?;
        let mut response = self.eventual_get_response(key_ref, read, &done, context)?;
        if with_lease {
            response.lease =
                self.causality.await_lease(key_ref, &response, context.deadline).await?;
        }
        Ok(response)
    }

    fn eventual_get_response(
        &self,
        key_ref: &KeyRef<'_>,
        read: &Views<'_>,
        done: &ReadResult,
        context: &Context,
    ) -> Result<v1::GetResponse, GatewayError> {
        let view = self.causality.eventual_key_view(key_ref, &done.state, read.session)?;
        let rung = consistency::read_rung_to_wire(read.level);
        let holders = (&done.tally.primaries[..], &done.tally.stand_ins[..]);
        let mut receipt = self.eventual_receipt(key_ref.range, rung, holders, context);
        let group = self.node.group(key_ref.range.id);
        if let Some(group) = &group {
            group.count_request(Some(&key_ref.key));
        }
        let seen =
            || SessionSeen::from_context(done.state.context()).for_read(&key_ref.key, &view.hidden);
        receipt.session_token = read.session.token_after(key_ref.range.id, seen, group.as_deref());
        receipt.fallback = fallback_name(done.fallback);
        receipt.session_missing = describe_missing(&done.missing);
        receipt.visible_after_us = done.visible_after.map(as_micros);
        receipt.tentative =
            !done.matches_log && self.causality.is_tentative(key_ref, &done.state)?;
        let mut response = view.into_get_response(receipt)?;
        if response.receipt.as_ref().is_some_and(|receipt| receipt.siblings > 0) {
            metrics::record_conflict_seen(key_ref.keyspace);
        }
        response.partial = done.partial;
        Ok(response)
    }
}
