//! Requests to the eventual store: chooses the coordinator, builds the client's response, and encodes and
//! decodes causal contexts. Storage, replication and merging are in `quorate_eventual`.

pub(crate) mod converge;
pub(crate) mod key_view;
pub(crate) mod ladder;
mod pages;
pub(crate) mod raft_adapter;
pub(crate) mod typed;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_eventual::{EventualError, ReadDone, ReadRequest, WriteDone, WriteRequest, WriteRung};
use quorate_proto::changes;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::causal::{Context as Seen, Dot, Dots, KeyState, Update};
use quorate_types::limits::RESPONSE_MAX_BYTES;
use quorate_types::{
    ConflictPolicy, Effect, Mode, NodeId, Operation, RangeId, Revision, Timestamp, boxed_future,
};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::request::budget::{ResponseBudget, omitted, parts_at_once};
use crate::request::consistency::{self, EventualPlan, WritePlan};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::{KeyRef, keyspace, range_of};
use crate::request::receipt::{self, as_micros};
use crate::request::request_ids::{WriteName, wire_name};
use crate::request::response::{Answer, detached, effect_of_batch, is_get};
use crate::request::session_token::Seen as SessionSeen;
use crate::request::validate;
use crate::routing::coordinator::{Again, after_lost};
use crate::strong::session::{Session, Views, in_words};
use crate::{metrics, planted_bugs};

/// Pause before a write is retried on a successor range.
const HEIR_PAUSE: Duration = Duration::from_millis(5);
/// Maximum number of operations of one batch that run at a time.
const BATCH_OPERATIONS_SERVED_MAX: usize = 64;
/// The number of sequence numbers that are reserved for the operations of one batch.
const BATCH_NAMES: u64 = 1 << 16;
/// XORed into the client ID, so that the request IDs of a batch's operations differ from the client's own.
const BATCH_CLIENT: u64 = 0xba7c_4000_0000_0000;

/// A write of the eventual store.
pub(crate) struct EventualWrite<'a> {
    pub(crate) place: KeyRef<'a>,
    pub(crate) session: Session,
    pub(crate) plan: &'a EventualPlan,
    pub(crate) update: Update,
    /// The encoded causal context, if the client sent one.
    pub(crate) context: Option<&'a Bytes>,
    /// The TTL in microseconds; zero: none.
    pub(crate) ttl: u64,
    pub(crate) name: WriteName,
    /// Whether the client sent a request ID, and so expects one application or an unknown outcome.
    pub(crate) once: bool,
}

/// A request and its consistency field, kept for forwarding to another coordinator.
type Asked<R> = (Option<v1::Consistency>, R);

/// The result of an eventual write.
pub(crate) struct EventualWritten {
    pub(crate) dot: String,
    pub(crate) state: KeyState,
    /// The write was a delete of a key that existed, and the key is gone.
    pub(crate) has_deleted_key: bool,
    pub(crate) receipt: v1::Receipt,
}

/// The writes that a session has seen once a write returns. An update of a typed key returns the key's
/// resulting value, so it also counts as a read.
fn seen_by_writer(update: &Update, done: &WriteDone) -> SessionSeen {
    let mut seen = SessionSeen {
        revision: done.committed.unwrap_or(Revision::ZERO),
        dots: done.dots.clone(),
        is_coarse: false,
    };
    match update {
        Update::Put(_) | Update::Delete | Update::Linked(_) => {}
        Update::PutLatest(_)
        | Update::Increment(_)
        | Update::Add(_)
        | Update::Remove(_)
        | Update::Fields(_) => seen.join(&SessionSeen::of_context(done.state.context())),
    }
    seen
}

impl Gateway {
    /// The dots of a context that a client sent.
    pub(crate) fn seen(
        &self,
        place: &KeyRef<'_>,
        sealed: Option<&Bytes>,
    ) -> Result<Option<Dots>, GatewayError> {
        let Some(sealed) = sealed else {
            return Ok(None);
        };
        if sealed.is_empty() {
            return Ok(Some(Dots::new()));
        }
        let seen = place.with_binding(self.node().cluster(), |binding| {
            Seen(sealed.clone()).open(binding)
        });
        Ok(Some(seen.map_err(EventualError::from)?))
    }

    /// The dot of a value that the reader of a context was shown, if the context records one.
    pub(crate) fn shown_in(&self, sealed: &Bytes) -> Option<Dot> {
        let source = Seen(sealed.clone()).source(self.node().cluster().as_bytes());
        source?.shown
    }

    /// Converts a read error. If the range has ended meanwhile, returns `RangeEnded`, so that the request is
    /// retried on its successors.
    pub(crate) fn or_ended(&self, error: EventualError, range: RangeId) -> GatewayError {
        let is_final = matches!(
            error,
            EventualError::TooMany(_)
                | EventualError::Context(_)
                | EventualError::Evaluate(_)
                | EventualError::OldCopy
        );
        if is_final || !self.has_ended(range) {
            return error.into();
        }
        GatewayError::RangeEnded {
            range,
            handle: None,
        }
    }

    /// Whether a range has ended, according to the local replica or the catalog.
    fn has_ended(&self, range: RangeId) -> bool {
        let group = self.node().group(range);
        group.is_some_and(|group| group.has_ended()) || self.node().catalog().has_ended(range)
    }

    fn eventual_receipt(
        &self,
        range: &RangeView,
        rung: v1::Rung,
        (primaries, stand_ins): (&[NodeId], &[NodeId]),
        context: &Context,
    ) -> v1::Receipt {
        let here = self.node_id();
        let role = if range.replicas.contains(&here) {
            v1::Role::Primary
        } else {
            v1::Role::StandIn
        };
        v1::Receipt {
            level: Some(rung),
            node: here.0,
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
    pub(crate) async fn eventual_write<T: Answer>(
        &self,
        write: EventualWrite<'_>,
        context: &Context,
        request: impl Fn() -> Request,
        answer: impl FnOnce(EventualWritten) -> Result<T, GatewayError>,
    ) -> Result<T, GatewayError> {
        let lost = AtomicBool::new(false);
        let written = self.attempt_write(write, &lost, context, request, answer);
        after_lost(written.await, &lost)
    }

    async fn attempt_write<T: Answer>(
        &self,
        write: EventualWrite<'_>,
        lost: &AtomicBool,
        context: &Context,
        request: impl Fn() -> Request,
        answer: impl FnOnce(EventualWritten) -> Result<T, GatewayError>,
    ) -> Result<T, GatewayError> {
        let place = &write.place;
        // Another coordinator would assign another dot, and a client that has seen only the first dot would
        // not replace that copy.
        let again = if write.update.is_repeatable() && !write.once {
            Again::WhenLost
        } else {
            Again::Never
        };
        let is_here = self.climbs_here(&write, context);
        if !is_here
            && let Some(done) = self
                .elsewhere(place.range, context, again, lost, request)
                .await?
        {
            return Ok(done);
        }
        let mut seen = self.seen(place, write.context)?;
        let mut shown = write.context.and_then(|sealed| self.shown_in(sealed));
        if is_here && seen.is_none() {
            let found = self.look_around(&write, context).await?;
            (seen, shown) = (Some(found.dots), found.shown);
        }
        self.advance_for_session(&write.session, place.range.id);
        let now = self.node().clock();
        let expiry = (write.ttl > 0).then(|| Timestamp(now.0.saturating_add(write.ttl)));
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
        let request = WriteRequest {
            range: place.range.id,
            key: place.key.clone(),
            update: write.update.clone(),
            seen,
            session: write.session.seen_before(place.range.id),
            sent_at: context
                .forwarded
                .filter(|_| write.session.is_some())
                .and_then(|forwarded| forwarded.sent_at),
            expiry,
            timestamp: now,
            author: context.author,
            name: Some((write.name.id, write.name.first_tried)),
            digest: context.digest,
            strong,
            rungs: rungs.collect(),
        };
        self.hold_eventual_writer(&request, context).await?;
        let done = self.write_through_splits(request, context).await?;
        answer(self.written(&write, &done, shown, context)?)
    }

    /// Applies backpressure while this node's disk is behind. A write of a `mixed` keyspace with a
    /// linearizable rung is throttled by the log instead.
    async fn hold_eventual_writer(
        &self,
        request: &WriteRequest,
        context: &Context,
    ) -> Result<(), GatewayError> {
        if !request.strong.is_empty() {
            return Ok(());
        }
        let bytes = request.key.len() + request.update.value_bytes();
        let held = self.node().hold_writer(bytes, context.deadline).await;
        held.map_err(|full| GatewayError::memory_full(full.limit_bytes))
    }

    /// Writes, and retries if the range is split or merged meanwhile. The retry must happen here, because
    /// only this node knows which dot it gave the write.
    pub(crate) async fn write_through_splits(
        &self,
        mut request: WriteRequest,
        context: &Context,
    ) -> Result<WriteDone, EventualError> {
        // The error of an attempt that a range may have accepted before it ended.
        let mut lost: Option<EventualError> = None;
        loop {
            let error = match self.eventual().write(&request).await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            let catalog = self.node().catalog();
            let found = catalog.range(request.range);
            let lineage = found.map(|(_, range)| &range.lineage);
            // The range is a successor that is not open on this node yet.
            let begins = matches!(error, EventualError::Filling(_))
                && lineage.is_some_and(|lineage| !lineage.parents.is_empty());
            // A range's table ends shortly before this node's routing reflects that.
            let ends = matches!(error, EventualError::NoRange(_))
                && lineage.is_some_and(|lineage| lineage.is_changing());
            let goes_on = begins || ends || self.has_ended(request.range);
            let error = match lost.take() {
                Some(lost) if error.effect() == Effect::None => lost,
                _ => error,
            };
            if !goes_on || context.is_over() {
                return Err(error);
            }
            lost = Some(error).filter(|error| error.effect() != Effect::None);
            if let Some(range) = catalog.range_of(&request.key) {
                request.range = range.id;
            }
            tokio::time::sleep(HEIR_PAUSE).await;
        }
    }

    /// The result of a write. `shown` is the dot of a value that its context covers.
    fn written(
        &self,
        write: &EventualWrite<'_>,
        done: &WriteDone,
        shown: Option<Dot>,
        context: &Context,
    ) -> Result<EventualWritten, GatewayError> {
        let place = &write.place;
        let rung = write.plan.rung_to_wire(done.rung);
        let rung = rung.ok_or_else(|| {
            GatewayError::internal("the write succeeded on a rung that was not requested")
        })?;
        let holders = (&done.tally.primaries[..], &done.tally.stand_ins[..]);
        let mut receipt = self.eventual_receipt(place.range, rung, holders, context);
        // After a split or merge this is a successor of `place.range`, with dots of its own.
        receipt.range = done.range.0;
        receipt.revision = done.committed.map_or(0, |revision| revision.0);
        receipt.failed = done.failed.iter().map(|why| (*why).to_owned()).collect();
        receipt.rung = u32::try_from(done.rung).unwrap_or(u32::MAX);
        receipt.replayed = done.replayed;
        receipt.tentative = place.keyspace.options.mode == Mode::Mixed && done.committed.is_none();
        let siblings = self.siblings_of(place.keyspace, &done.state);
        receipt.siblings = u32::try_from(siblings).unwrap_or(u32::MAX);
        if !place.keyspace.options.conflict.is_typed() && siblings > 0 {
            metrics::conflict_made(place.keyspace);
        }
        let source = self.context_source(done.range, done.state.live());
        receipt.context = self.seal_context(place, &planted_bugs::context(&done.state), source);
        let group = self.node().group(done.range);
        if let Some(group) = &group {
            group.count_request(Some(&place.key));
        }
        let seen = seen_by_writer(&write.update, done);
        receipt.session_token = write.session.after(done.range, &seen, group.as_deref());
        if let Some(micros) = &mut receipt.micros {
            micros.disk = as_micros(done.stored_after);
        }
        let removal = done.removal.as_ref();
        Ok(EventualWritten {
            has_deleted_key: removal.is_some_and(|removal| removal.has_deleted_key(shown)),
            dot: done.dot.to_string(),
            state: done.state.clone(),
            receipt,
        })
    }

    /// The number of siblings that a read reports. Elements of a set, amounts of a counter and expired
    /// values are not siblings.
    fn siblings_of(&self, keyspace: &KeyspaceView, state: &KeyState) -> usize {
        let policy = keyspace.options.conflict;
        let is_conflict_free = matches!(policy, ConflictPolicy::Counter | ConflictPolicy::Set);
        if is_conflict_free || state.live().len() <= 1 {
            return 0;
        }
        let reading = quorate_types::causal::evaluate(policy, state, self.node().now());
        reading.map_or(0, |reading| reading.siblings().saturating_sub(1))
    }

    fn eventual_place<'a>(
        keyspace: &'a KeyspaceView,
        user_key: &'a Bytes,
        context: &Context,
    ) -> Result<KeyRef<'a>, GatewayError> {
        let (range, key) = range_of(keyspace, user_key, context)?;
        Ok(KeyRef {
            keyspace,
            range,
            user_key,
            key,
        })
    }

    /// Puts a key in the eventual store.
    pub(crate) async fn eventual_put(
        &self,
        keyspace: &KeyspaceView,
        plan: &EventualPlan,
        ttl: u64,
        (consistency, request): Asked<v1::PutRequest>,
        context: Context,
    ) -> Result<v1::PutResponse, GatewayError> {
        let write = EventualWrite {
            place: Self::eventual_place(keyspace, &request.key, &context)?,
            session: self.session(keyspace, consistency.as_ref())?,
            plan,
            update: Update::Put(request.value.clone()),
            context: request.context.as_ref(),
            ttl,
            name: self.name_of(request.request_id.as_ref())?,
            once: request.request_id.is_some() && !context.is_named_here,
        };
        let name = wire_name(&write.name);
        let resend = || {
            Request::Put(v1::PutRequest {
                consistency: consistency.clone(),
                request_id: name,
                ..request.clone()
            })
        };
        let answer = |written: EventualWritten| {
            Ok(v1::PutResponse {
                revision: written.receipt.revision,
                receipt: Some(written.receipt),
                dot: written.dot,
            })
        };
        self.eventual_write(write, &context, resend, answer).await
    }

    /// Deletes a key in the eventual store.
    pub(crate) async fn eventual_delete(
        &self,
        keyspace: &KeyspaceView,
        plan: &EventualPlan,
        (consistency, request): Asked<v1::DeleteRequest>,
        context: Context,
    ) -> Result<v1::DeleteResponse, GatewayError> {
        let write = EventualWrite {
            place: Self::eventual_place(keyspace, &request.key, &context)?,
            session: self.session(keyspace, consistency.as_ref())?,
            plan,
            update: Update::Delete,
            context: request.context.as_ref(),
            ttl: 0,
            name: self.name_of(request.request_id.as_ref())?,
            once: request.request_id.is_some() && !context.is_named_here,
        };
        let name = wire_name(&write.name);
        let resend = || {
            Request::Delete(v1::DeleteRequest {
                consistency: consistency.clone(),
                request_id: name,
                ..request.clone()
            })
        };
        let answer = |written: EventualWritten| {
            Ok(v1::DeleteResponse {
                deleted: u64::from(written.has_deleted_key),
                revision: written.receipt.revision,
                receipt: Some(written.receipt),
                dot: written.dot,
                ..v1::DeleteResponse::default()
            })
        };
        self.eventual_write(write, &context, resend, answer).await
    }

    /// Changes a counter, set or map.
    ///
    /// # Errors
    ///
    /// See [`GatewayError`]; the outcome is unknown only where the error says so.
    #[boxed_future]
    pub(crate) async fn update(
        &self,
        mut request: v1::UpdateRequest,
        context: Context,
    ) -> Result<v1::UpdateResponse, GatewayError> {
        let catalog = self.node().catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        validate::key("key", &request.key, &keyspace.options)?;
        let update = changes::from_wire(request.change.as_ref())?;
        let consistency = request.consistency.take();
        let mode = keyspace.options.mode;
        let plan =
            consistency::write_plan(&keyspace.name, mode, Operation::Write, consistency.as_ref())?;
        let plan = match plan {
            WritePlan::Eventual(plan) => plan,
            // The write still needs a dot, because the log commits it as a delta.
            WritePlan::Strong(budget) if mode == Mode::Mixed => EventualPlan {
                strong: vec![budget],
                rungs: Vec::new(),
            },
            WritePlan::Strong(_) => {
                return Err(GatewayError::NotImplemented {
                    what: "updating a counter, set or map in a strong keyspace".to_owned(),
                    instead: "use a keyspace in mixed or eventual mode",
                });
            }
        };
        let write = EventualWrite {
            place: Self::eventual_place(keyspace, &request.key, &context)?,
            session: self.session(keyspace, consistency.as_ref())?,
            plan: &plan,
            update,
            context: request.context.as_ref(),
            ttl: validate::ttl("ttl_ms", 0, &keyspace.options)?,
            name: self.name_of(request.request_id.as_ref())?,
            once: request.request_id.is_some() && !context.is_named_here,
        };
        let name = wire_name(&write.name);
        let resend = || {
            Request::Update(v1::UpdateRequest {
                consistency: consistency.clone(),
                request_id: name,
                ..request.clone()
            })
        };
        let answer = |written: EventualWritten| {
            Ok(v1::UpdateResponse {
                typed: self.typed_after(keyspace, &written.state)?,
                receipt: Some(written.receipt),
                dot: written.dot,
            })
        };
        self.eventual_write(write, &context, resend, answer).await
    }

    /// The resulting value of a typed key, as far as its coordinator knows.
    pub(crate) fn typed_after(
        &self,
        keyspace: &KeyspaceView,
        state: &KeyState,
    ) -> Result<Option<v1::TypedValue>, GatewayError> {
        let policy = keyspace.options.conflict;
        let reading = quorate_types::causal::evaluate(policy, state, self.node().now());
        let typed = typed::value(&reading.map_err(EventualError::from)?);
        // The write has succeeded, and a key that exceeds a message must not make it look failed.
        Ok(typed.filter(|typed| prost::Message::encoded_len(typed) <= RESPONSE_MAX_BYTES))
    }

    /// Reads one key in the eventual store.
    pub(crate) async fn eventual_get(
        &self,
        place: &KeyRef<'_>,
        views: &Views<'_>,
        context: &Context,
        request: impl Fn() -> Request,
    ) -> Result<v1::GetResponse, GatewayError> {
        // A read has no effect, so lost attempts do not matter.
        let lost = AtomicBool::new(false);
        if let Some(got) = self
            .elsewhere(place.range, context, Again::WhenSlow, &lost, request)
            .await?
        {
            return Ok(got);
        }
        self.advance_for_session(views.session, place.range.id);
        let request = ReadRequest {
            range: place.range.id,
            key: place.key.clone(),
            copies: views.copies,
            wanted: views
                .session
                .wanted_of_views(place.range.id, context.deadline),
            deadline: context.deadline,
        };
        let done = self.eventual().read(request).await;
        let done = done.map_err(|error| self.or_ended(error, place.range.id))?;
        self.eventual_got(place, views, &done, context)
    }

    fn eventual_got(
        &self,
        place: &KeyRef<'_>,
        views: &Views<'_>,
        done: &ReadDone,
        context: &Context,
    ) -> Result<v1::GetResponse, GatewayError> {
        let mut shown = self.shown(place, &done.state)?;
        let source = self.context_source(place.range.id, done.state.live());
        shown.context = self.seal_context(place, &planted_bugs::context(&done.state), source);
        let rung = consistency::read_rung_to_wire(views.level);
        let holders = (&done.tally.primaries[..], &done.tally.stand_ins[..]);
        let mut receipt = self.eventual_receipt(place.range, rung, holders, context);
        let group = self.node().group(place.range.id);
        if let Some(group) = &group {
            group.count_request(Some(&place.key));
        }
        let seen = SessionSeen::of_context(done.state.context());
        receipt.session_token = views.session.after(place.range.id, &seen, group.as_deref());
        receipt.session_missing = in_words(&done.missing);
        receipt.visible_after_us = done.visible_after.map(as_micros);
        receipt.tentative = self.is_tentative(place, &done.state)?;
        let mut answer = shown.answer(receipt)?;
        if answer
            .receipt
            .as_ref()
            .is_some_and(|receipt| receipt.siblings > 0)
        {
            metrics::conflict_seen(place.keyspace);
        }
        answer.partial = done.partial;
        Ok(answer)
    }

    /// Runs a batch in the eventual store, each operation independently.
    pub(crate) async fn eventual_batch(
        &self,
        keyspace: &KeyspaceView,
        request: &v1::BatchRequest,
        context: Context,
    ) -> Result<v1::BatchResponse, GatewayError> {
        let session = self.session(keyspace, request.consistency.as_ref())?;
        let mut budget = ResponseBudget::new(self.admission());
        let is_full = &AtomicBool::new(false);
        let mut served = Vec::with_capacity(request.operations.len());
        for (place, operation) in request.operations.iter().enumerate() {
            let name = request.request_id.map(|id| v1::RequestId {
                // Each operation is a separate write with its own request ID.
                client: id.client ^ BATCH_CLIENT,
                sequence: id
                    .sequence
                    .wrapping_mul(BATCH_NAMES)
                    .wrapping_add(place as u64),
                ..id
            });
            served.push(async move {
                if is_get(operation) && is_full.load(Ordering::Relaxed) {
                    return Ok((omitted(), None));
                }
                self.batched(request, operation, name, context).await
            });
        }
        let has_gets = request.operations.iter().any(is_get);
        let value_bytes = usize::from(has_gets) * keyspace.options.value_max_bytes as usize;
        let results: Vec<_> = futures::stream::iter(served)
            .buffered(parts_at_once(BATCH_OPERATIONS_SERVED_MAX, value_bytes))
            .map(|mut served| {
                if let Ok((result, _)) = &mut served {
                    budget.fit(std::slice::from_mut(result));
                    is_full.store(budget.is_exceeded(), Ordering::Relaxed);
                }
                served
            })
            .collect()
            .await;
        if let Some(error) = results.iter().find_map(|one| one.as_ref().err())
            && results.iter().all(Result::is_err)
        {
            return Err(error.clone());
        }
        let mut receipts = Vec::new();
        let results = results.into_iter().map(|result| match result {
            Ok((result, of)) => {
                receipts.extend(of);
                result
            }
            Err(error) => v1::OperationResult {
                error: Some(error.into()),
                ..v1::OperationResult::default()
            },
        });
        let results: Vec<_> = results.collect();
        let is_read_only = request.operations.iter().all(is_get);
        budget.check_load(effect_of_batch(&results, is_read_only))?;
        let tokens = receipts.iter().map(|receipt| &receipt.session_token);
        let token = session.joined(tokens);
        let receipt = receipts
            .into_iter()
            .reduce(receipt::joined)
            .map(|receipt| v1::Receipt {
                session_token: token,
                ..receipt
            });
        Ok(v1::BatchResponse { results, receipt })
    }

    /// Serves an operation of a batch as a request of its own.
    async fn one_of_many<T: Answer>(
        &self,
        request: Request,
        context: Context,
    ) -> Result<T, GatewayError> {
        let response = Box::pin(self.execute_through_splits(request, context)).await?;
        T::unpack(response).ok_or_else(|| GatewayError::internal("unexpected response type"))
    }

    async fn batched(
        &self,
        request: &v1::BatchRequest,
        operation: &v1::Operation,
        request_id: Option<v1::RequestId>,
        context: Context,
    ) -> Result<(v1::OperationResult, Option<v1::Receipt>), GatewayError> {
        use v1::operation::Operation as Op;
        let keyspace = request.keyspace.clone();
        let consistency = request.consistency.clone();
        match operation.operation.clone() {
            Some(Op::Put(put)) => {
                let put = v1::PutRequest {
                    keyspace,
                    key: put.key,
                    value: put.value,
                    ttl_ms: put.ttl_ms,
                    consistency,
                    request_id,
                    context: None,
                    lease: put.lease,
                };
                let done: v1::PutResponse = self.one_of_many(Request::Put(put), context).await?;
                let result = v1::OperationResult {
                    revision: done.revision,
                    ..v1::OperationResult::default()
                };
                Ok((result, done.receipt))
            }
            Some(Op::Delete(delete)) => {
                let delete = v1::DeleteRequest {
                    keyspace,
                    key: delete.key,
                    consistency,
                    request_id,
                    ..v1::DeleteRequest::default()
                };
                let delete = Request::Delete(delete);
                let done: v1::DeleteResponse = self.one_of_many(delete, context).await?;
                let result = v1::OperationResult {
                    found: done.deleted > 0,
                    revision: done.revision,
                    ..v1::OperationResult::default()
                };
                Ok((result, done.receipt))
            }
            Some(Op::Get(get)) => {
                let get = v1::GetRequest {
                    keyspace,
                    key: get.key,
                    consistency,
                    at_revision: 0,
                };
                let mut got: v1::GetResponse = self.one_of_many(Request::Get(get), context).await?;
                if !got.siblings.is_empty() || got.typed.is_some() {
                    // Copy the parts that are kept, so that they do not keep the peer's whole response in
                    // memory.
                    (got.entry, got.receipt) = (got.entry.map(detached), got.receipt.map(detached));
                }
                let result = v1::OperationResult {
                    found: got.found,
                    entry: got.entry,
                    ..v1::OperationResult::default()
                };
                Ok((result, got.receipt))
            }
            None => Err(GatewayError::field(
                "operations",
                "specify one of put, delete, get",
            )),
        }
    }
}
