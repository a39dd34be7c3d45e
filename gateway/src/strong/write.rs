//! Single-key writes (put, delete, compare-and-set) and the steps that all writes share, from the request ID
//! to the receipt. Conditions are evaluated when the log entry is applied, never here.

use std::sync::Arc;

use bytes::Bytes;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_eventual::EventualError;
use quorate_proto::internal::{self, Command, command};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::machine::{ApplyOutcome, ApplyRefusal, VisibleKey};
use quorate_raft::{CommittedProposal, Group, ProposeError};
use quorate_storage::engine::EngineError;
use quorate_types::causal::{Binding, Context as Seen, Dots, WriteError, log_dot};
use quorate_types::limits::{LEASE_KEYS_MAX, LEASES_MAX};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{
    KeyspaceOptions, LeaseId, Mode, Operation, RESERVED_PREFIX, RangeId, RequestHandle, Revision,
};
use tokio::time::Instant;

use crate::causality::row::committed_row;
use crate::causality::session::{Observed, Session};
use crate::causality::write_context::WrittenKey;
use crate::planted_bugs;
use crate::request::consistency;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::{from_engine_error, prefix_quota_message, unexpected_outcome};
use crate::request::key::{KeyRef, identity_of, range_of};
use crate::request::put_expiry::{Expiry, LogExpiry, is_merge};
use crate::request::receipt::{Timing, receipt};
use crate::request::request_ids::{WriteId, command_with_id, handle, request_id_to_wire};
use crate::request::response::OperationResponse;
use crate::routing::attempt::Prefer;
use crate::routing::leader::{AttemptError, RouteParams, is_range_decision};
use crate::strong::StrongPath;
use crate::strong::unique::is_unchecked;

/// The parameters of a write other than its operation.
pub(crate) struct Write<'a> {
    pub(crate) range: &'a RangeView,
    pub(crate) key: Bytes,
    pub(crate) write_id: WriteId,
    pub(crate) session: Session,
    /// Whether it reads committed state, which must then include the writes that the session has seen.
    pub(crate) reads_state: bool,
    /// The leases that it refers to.
    pub(crate) leases: Vec<LeaseId>,
    pub(crate) context: Context,
}

/// A write that the log has committed, with its receipt.
pub(crate) struct CommittedWrite<'a> {
    pub(crate) group: &'a Group,
    pub(crate) proposed: CommittedProposal,
    pub(crate) receipt: v1::Receipt,
}

impl Write<'_> {
    pub(crate) fn handle(&self) -> RequestHandle {
        handle(self.range.id, &self.write_id)
    }

    fn key_ref<'k>(&'k self, keyspace: &'k KeyspaceView, user_key: &'k Bytes) -> KeyRef<'k> {
        KeyRef { keyspace, range: self.range, user_key, key: self.key.clone() }
    }

    /// The protobuf request ID, which is the same on every attempt.
    pub(crate) fn request_id(&self) -> Option<v1::RequestId> {
        request_id_to_wire(&self.write_id)
    }

    /// The consistency field for a peer: the default level, and the session.
    pub(crate) fn consistency(&self) -> Option<v1::Consistency> {
        self.session.has_token().then(|| self.session.consistency(Vec::new()))
    }

    /// The error for a retry whose earlier attempt was rejected with `error`. After a lost response, gateways accept
    /// only the decisions of a range as proof that no attempt was applied. Another reason becomes the cause of one.
    fn replayed_error(&self, error: GatewayError) -> GatewayError {
        if error.reason().is_some_and(is_range_decision) {
            return error;
        }
        GatewayError::RequestClosed { handle: self.handle(), cause: Some(error.to_string()) }
    }

    /// Wraps an operation in a command with the write's request ID, author and digest.
    pub(crate) fn command(&self, operation: command::Operation) -> Command {
        Command {
            author: self.context.author.0,
            digest: self.context.digest,
            ..command_with_id(&self.write_id, operation)
        }
    }
}

/// Rejects a put to a counter, set or map, which would make its parts unreadable. Quorate's own reserved keys
/// in such keyspaces hold plain values.
pub(crate) fn check_put_allowed(key: &[u8], options: &KeyspaceOptions) -> Result<(), GatewayError> {
    if !options.conflict.is_typed() || key.starts_with(RESERVED_PREFIX.as_bytes()) {
        return Ok(());
    }
    Err(EventualError::Write(WriteError::PolicyMismatch {
        update: "put",
        holder: "a key",
        policy: options.conflict,
    })
    .into())
}

impl StrongPath {
    pub(super) fn prepare_write<'a>(
        &self,
        keyspace: &'a KeyspaceView,
        key: &[u8],
        consistency: Option<&v1::Consistency>,
        id: Option<&v1::RequestId>,
        context: Context,
    ) -> Result<Write<'a>, GatewayError> {
        let session = self.causality.session(keyspace, consistency)?;
        let (range, key) = range_of(keyspace, key, &context)?;
        Ok(Write {
            range,
            key,
            write_id: self.causality.resolve_write_id(id)?,
            session,
            reads_state: false,
            leases: Vec::new(),
            context,
        })
    }

    /// Proposes a write to the range's log through its leader, which may be local or remote.
    pub(crate) async fn commit_write<T: OperationResponse>(
        &self,
        write: &Write<'_>,
        operation: impl Fn() -> command::Operation,
        respond: impl Fn(CommittedWrite<'_>) -> Result<T, GatewayError>,
        request: impl Fn() -> Request,
    ) -> Result<T, GatewayError> {
        let route = RouteParams {
            range: write.range,
            prefer: Prefer::Leader,
            handle: Some(write.handle()),
            context: &write.context,
        };
        let (operation, respond) = (&operation, &respond);
        let serve_local = |group: Arc<Group>| async move {
            let timing = Timing::start();
            let (session, until) = (&write.session, write.context.deadline);
            let key = (!write.key.is_empty()).then_some(&write.key[..]);
            let missing = if write.reads_state {
                // At the deadline, the caller could not tell that nothing was proposed.
                let until = until - (until - Instant::now()) / 2;
                let waiting = self.causality.await_session_commits(&group, key, session, until);
                waiting.await.map_err(AttemptError::Retryable)?
            } else {
                String::new()
            };
            if let Some(earliest) = self.causality.earliest_proposal(session, &group) {
                Box::pin(tokio::time::sleep_until(earliest.min(until))).await;
            }
            let command = || write.command(planted_bugs::compare_before_log(&group, operation()));
            let mut proposed = None;
            if write.write_id.retry_age.is_some() {
                // Boxed, so that this rare path does not enlarge every write's future.
                let earlier = async { group.await_earlier_attempt(&command(), until).await };
                proposed = Box::pin(earlier).await?;
            }
            if proposed.is_none() && !self.needs_check(&group) {
                proposed = match group.propose(command(), until).await {
                    Err(ProposeError::Unknown) if is_planted(Bug::UnknownAsFailed) => {
                        let failed = planted_bugs::report_unknown_as_refused(write.range.id);
                        return Err(AttemptError::Rejected(failed));
                    }
                    proposed => Some(proposed?).filter(|proposed| !is_unchecked(proposed)),
                };
            }
            let proposed = match proposed {
                Some(proposed) => proposed,
                // Boxed, so that this rare path does not enlarge every write's future.
                None => self.propose_checked(&group, command(), until).await?,
            };
            let committed = self.check_committed(write, &group, proposed, timing);
            let response = committed.and_then(|mut committed| {
                committed.receipt.session_missing = missing;
                respond(committed)
            });
            response.map_err(|error| match error {
                // The write is committed, but the data for its response is no longer on this node.
                GatewayError::RangeMoved { .. } => AttemptError::Unknown,
                error => AttemptError::Rejected(error),
            })
        };
        let response = self.router.route(&route, serve_local, request).await?;
        if !write.leases.is_empty() {
            self.confirm_leases(write, true).await;
        }
        Ok(response)
    }

    /// The error for the exhausted quota that `message` describes, or of the keyspace if that is `None`.
    fn quota_exceeded(&self, range: RangeId, message: Option<String>) -> GatewayError {
        let catalog = self.node.catalog();
        let keyspace = catalog.range(range).map(|(keyspace, _)| keyspace);
        let keyspace_name = keyspace.map_or(String::new(), |k| k.name.clone());
        let message = match (message, keyspace.and_then(|k| k.options.quota_bytes)) {
            (Some(message), _) => message,
            (None, Some(quota)) if keyspace.is_some_and(KeyspaceView::supports_splits) => {
                format!("the quota of keyspace `{keyspace_name}` is used up: {quota} bytes")
            }
            (None, Some(quota)) => format!(
                "the quota of keyspace `{keyspace_name}` is used up: {quota} bytes, divided evenly among its ranges"
            ),
            (None, None) => format!("the quota of keyspace `{keyspace_name}` is used up"),
        };
        GatewayError::QuotaExceeded { keyspace: keyspace_name, what: message }
    }

    /// The client's error for a range's final rejection of a write that refers to `leases`. `None` for the
    /// other rejections, which the caller handles.
    pub(crate) fn rejection_error(
        &self,
        refusal: &ApplyRefusal,
        range: RangeId,
        leases: &[LeaseId],
    ) -> Option<GatewayError> {
        Some(match refusal {
            ApplyRefusal::QuotaExceeded => self.quota_exceeded(range, None),
            ApplyRefusal::PrefixFull(full) => {
                self.quota_exceeded(range, Some(prefix_quota_message(full)))
            }
            ApplyRefusal::SharedQuotaExceeded(message) => {
                self.quota_exceeded(range, Some(message.clone()))
            }
            ApplyRefusal::KeyNotFound => GatewayError::NoTtlToKeep,
            ApplyRefusal::LeaseNotFound => GatewayError::LeaseNotFound { ids: leases.to_vec() },
            ApplyRefusal::LeaseFull => GatewayError::LeaseLimit {
                what: format!(
                    "a lease of this write has reached the limit of {LEASE_KEYS_MAX} keys in one range; attach further keys to another lease"
                ),
            },
            ApplyRefusal::TooManyLeases => GatewayError::LeaseLimit {
                what: format!(
                    "range {range} has reached the limit of {LEASES_MAX} leases; attach several keys to one lease"
                ),
            },
            ApplyRefusal::InvalidUpdate(error) => EventualError::Write((**error).clone()).into(),
            ApplyRefusal::RequestIdReused => GatewayError::RequestIdReused,
            ApplyRefusal::Duplicate(message) => GatewayError::AlreadyInUse(message.clone()),
            ApplyRefusal::Aborted(error) => {
                GatewayError::Remote(Box::new(prost::Message::decode(&error[..]).ok()?))
            }
            ApplyRefusal::BelowWindow
            | ApplyRefusal::Unchecked
            | ApplyRefusal::Ended
            | ApplyRefusal::Reserved
            | ApplyRefusal::AttemptExpired => return None,
        })
    }

    pub(crate) fn check_committed<'a>(
        &self,
        write: &Write<'_>,
        group: &'a Group,
        proposed: CommittedProposal,
        timing: Timing,
    ) -> Result<CommittedWrite<'a>, GatewayError> {
        let applied = &proposed.applied;
        match &applied.outcome {
            ApplyOutcome::Refused(ApplyRefusal::BelowWindow) => {
                return Err(GatewayError::BelowWindow { handle: write.handle() });
            }
            ApplyOutcome::Refused(refusal) => {
                let refused = self.rejection_error(refusal, group.range_id(), &write.leases);
                let error = refused.unwrap_or_else(|| unexpected_outcome(&proposed));
                return Err(if applied.replayed { write.replayed_error(error) } else { error });
            }
            ApplyOutcome::Deduplicated { closed: true, .. } => {
                return Err(GatewayError::RequestClosed { handle: write.handle(), cause: None });
            }
            _ => {}
        }
        let timing = Timing { consensus: proposed.consensus, ..timing };
        let rung = consistency::write_rung_to_wire();
        let mut receipt =
            receipt(self.node.node_id(), group, rung, applied.revision, timing, &write.context);
        let followers = proposed.followers.iter().map(|node| node.0);
        receipt.replicas.extend(followers);
        receipt.replayed = applied.replayed;
        let observed =
            if write.reads_state { Observed::Values } else { Observed::Write(&write.key) };
        receipt.session_token =
            write.session.token_after_log_access(group, applied.revision, observed);
        Ok(CommittedWrite { group, proposed, receipt })
    }

    /// Puts a key through its range's log.
    pub(crate) async fn put(
        &self,
        keyspace: &KeyspaceView,
        expiry: Expiry,
        request: &v1::PutRequest,
        context: Context,
    ) -> Result<v1::PutResponse, GatewayError> {
        let consistency = request.consistency.as_ref();
        let id = request.request_id.as_ref();
        let mut write = self.prepare_write(keyspace, &request.key, consistency, id, context)?;
        write.reads_state = request.keep_ttl;
        let attach = self.attach(keyspace, &mut write, request.lease, true).await?;
        let seen =
            self.encode_seen_dots(keyspace, &request.key, request.context.as_ref(), &mut write)?;
        let keeps_unseen = keeps_unseen(request.context.as_ref());
        let operation = || {
            let (expiry, read_at) = match is_merge(request).then(|| Dots::from_bytes(&seen)) {
                Some(Ok(seen)) => {
                    expiry.of_merge(&write.key_ref(keyspace, &request.key), &seen, &self.node)
                }
                Some(Err(_)) | None => (expiry, Revision::ZERO),
            };
            let LogExpiry { ttl_us, expires_at } = expiry.to_log(&self.node);
            command::Operation::Put(internal::Write {
                key: write.key.clone(),
                value: request.value.clone(),
                ttl: ttl_us,
                expires_at,
                seen: seen.clone(),
                lease: attach.lease,
                lease_granted: attach.granted,
                keeps_unseen,
                keeps_ttl: request.keep_ttl,
                read_at: read_at.0,
                needs_key: expiry.needs_key(request.keep_ttl, request.lease, &self.node),
            })
        };
        let resend = || {
            Request::Put(v1::PutRequest {
                keyspace: request.keyspace.clone(),
                key: request.key.clone(),
                value: request.value.clone(),
                consistency: write.consistency(),
                ttl_ms: request.ttl_ms,
                request_id: write.request_id(),
                context: request.context.clone(),
                lease: request.lease,
                keep_ttl: request.keep_ttl,
                expires_at: request.expires_at,
            })
        };
        let respond = |mut committed: CommittedWrite<'_>| {
            let revision = committed.receipt.revision;
            committed.receipt.replaced_unseen = replaced_unseen(&committed.proposed);
            self.report_context(
                &mut committed,
                &write.key_ref(keyspace, &request.key),
                request.context.as_ref(),
            )?;
            Ok(v1::PutResponse { revision, receipt: Some(committed.receipt), dot: String::new() })
        };
        self.commit_write(&write, operation, respond, resend).await
    }

    /// Deletes a key through its range's log.
    pub(crate) async fn delete(
        &self,
        keyspace: &KeyspaceView,
        request: &v1::DeleteRequest,
        context: Context,
    ) -> Result<v1::DeleteResponse, GatewayError> {
        let expected = Revision(request.if_revision);
        let consistency = request.consistency.as_ref();
        let id = request.request_id.as_ref();
        let mut write = self.prepare_write(keyspace, &request.key, consistency, id, context)?;
        write.reads_state = !expected.is_none();
        let seen =
            self.encode_seen_dots(keyspace, &request.key, request.context.as_ref(), &mut write)?;
        let keeps_unseen = expected.is_none() && keeps_unseen(request.context.as_ref());
        let operation = || {
            let (key, seen) = (write.key.clone(), seen.clone());
            delete_operation(
                internal::Write { key, seen, keeps_unseen, ..Default::default() },
                expected,
            )
        };
        let resend = || {
            Request::Delete(v1::DeleteRequest {
                keyspace: request.keyspace.clone(),
                key: request.key.clone(),
                consistency: write.consistency(),
                if_revision: request.if_revision,
                request_id: write.request_id(),
                context: request.context.clone(),
                ..v1::DeleteRequest::default()
            })
        };
        let respond = |mut committed: CommittedWrite<'_>| {
            self.report_context(
                &mut committed,
                &write.key_ref(keyspace, &request.key),
                request.context.as_ref(),
            )?;
            deleted(committed, &write.key_ref(keyspace, &request.key), expected)
        };
        self.commit_write(&write, operation, respond, resend).await
    }

    /// Writes `value`, or else the changes of `rewrite`, if the key is in the state that the request expects.
    pub(crate) async fn compare_and_set(
        &self,
        keyspace: &KeyspaceView,
        expiry: Expiry,
        request: &v1::CompareAndSetRequest,
        value: Bytes,
        rewrite: internal::Rewrite,
        context: Context,
    ) -> Result<v1::CompareAndSetResponse, GatewayError> {
        let consistency = request.consistency.as_ref();
        let id = request.request_id.as_ref();
        let mut write = self.prepare_write(keyspace, &request.key, consistency, id, context)?;
        write.reads_state = true;
        let attach = self.attach(keyspace, &mut write, request.lease, true).await?;
        let operation = || {
            let (key, value) = (write.key.clone(), value.clone());
            let LogExpiry { ttl_us, expires_at } = expiry.to_log(&self.node);
            command::Operation::Conditional(internal::Conditional {
                write: Some(internal::Write {
                    key,
                    value,
                    ttl: ttl_us,
                    expires_at,
                    seen: Bytes::new(),
                    lease: attach.lease,
                    lease_granted: attach.granted,
                    keeps_unseen: false,
                    keeps_ttl: request.keep_ttl,
                    read_at: 0,
                    needs_key: expiry.needs_key(request.keep_ttl, request.lease, &self.node),
                }),
                expect: request.expect.clone(),
                delete: false,
                siblings: rewrite.values.clone(),
                amendments: rewrite.amendments.clone(),
            })
        };
        let resend = || {
            Request::CompareAndSet(v1::CompareAndSetRequest {
                keyspace: request.keyspace.clone(),
                key: request.key.clone(),
                expect: request.expect.clone(),
                value: request.value.clone(),
                ttl_ms: request.ttl_ms,
                consistency: write.consistency(),
                request_id: write.request_id(),
                lease: request.lease,
                keep_ttl: request.keep_ttl,
                expires_at: request.expires_at,
            })
        };
        let respond = |committed: CommittedWrite<'_>| {
            compare_and_set_response(committed, &write.key_ref(keyspace, &request.key))
        };
        self.commit_write(&write, operation, respond, resend).await
    }

    /// Adds the client's next context and the number of siblings to the receipt of a write that had a context.
    fn report_context(
        &self,
        committed: &mut CommittedWrite<'_>,
        key_ref: &KeyRef<'_>,
        sealed: Option<&Bytes>,
    ) -> Result<(), GatewayError> {
        if sealed.is_none() {
            return Ok(());
        }
        let (group, receipt) = (committed.group, &mut committed.receipt);
        let state = group.committed(&key_ref.key).map_err(from_engine_error)?.state;
        let dots = Dots::from_iter([log_dot(Revision(receipt.revision))]);
        let written = WrittenKey { range: group.range_id(), state: &state, dots: &dots };
        receipt.context = self.causality.context_after_write(key_ref, sealed, &written)?;
        receipt.siblings = self.causality.report_siblings(key_ref.keyspace, &state);
        Ok(())
    }

    /// The dots that the client of a strong write has seen, encoded for the log entry. They come from its
    /// causal context, or else from its session. Sets `write.reads_state` if the write must wait for the session's writes.
    pub(crate) fn encode_seen_dots(
        &self,
        keyspace: &KeyspaceView,
        user_key: &Bytes,
        sealed: Option<&Bytes>,
        write: &mut Write<'_>,
    ) -> Result<Bytes, GatewayError> {
        let is_mixed = keyspace.options.mode == Mode::Mixed;
        let Some(sealed) = sealed else {
            let range = write.range.id;
            let uncommitted = |dots: Dots| match self.node.group(range) {
                Some(group) => group.uncommitted(None, &dots),
                None => dots,
            };
            let (seen, must_wait) =
                write.session.before_strong_write(range, &write.key, uncommitted);
            write.reads_state |= must_wait;
            return Ok(if seen.is_empty() { Bytes::new() } else { seen.to_bytes() });
        };
        if !is_mixed {
            let problem = "a context requires a keyspace in mixed or eventual mode; to protect a write in a strong \
                keyspace, use compare-and-set (`quorate cas`)";
            return Err(GatewayError::field("context", problem));
        }
        let binding = identity_of(keyspace);
        let binding =
            Binding { cluster: self.node.cluster().as_bytes(), keyspace: &binding, key: user_key };
        if sealed.is_empty() {
            return Ok(Dots::new().to_bytes());
        }
        let seen = Seen(sealed.clone()).open(&binding);
        Ok(seen.map_err(EventualError::from)?.to_bytes())
    }
}

fn delete_operation(write: internal::Write, expected: Revision) -> command::Operation {
    if expected.is_none() {
        return command::Operation::Delete(write);
    }
    command::Operation::Conditional(internal::Conditional {
        write: Some(write),
        expect: Some(v1::Expect { state: Some(v1::expect::State::Revision(expected.0)) }),
        delete: true,
        siblings: Vec::new(),
        amendments: Vec::new(),
    })
}

/// How many values a put replaced that its client had not seen.
fn replaced_unseen(proposed: &CommittedProposal) -> u32 {
    let count = match &proposed.applied.outcome {
        ApplyOutcome::Written { unseen, .. } => *unseen,
        ApplyOutcome::Deduplicated { deleted, .. } => *deleted,
        ApplyOutcome::Compared { .. }
        | ApplyOutcome::Transacted { .. }
        | ApplyOutcome::Updated { .. }
        | ApplyOutcome::Renewed(_)
        | ApplyOutcome::Etcd(_)
        | ApplyOutcome::Refused(_)
        | ApplyOutcome::Nothing => 0,
    };
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn deleted(
    committed: CommittedWrite<'_>,
    key: &KeyRef<'_>,
    expected: Revision,
) -> Result<v1::DeleteResponse, GatewayError> {
    let deleted = match &committed.proposed.applied.outcome {
        ApplyOutcome::Written { deleted, .. } => *deleted,
        ApplyOutcome::Compared { succeeded: true, .. } => 1,
        ApplyOutcome::Compared { succeeded: false, current } => {
            let current =
                current.as_ref().map_or(Revision::ZERO, |it| Revision(it.version.revision));
            return Err(GatewayError::CompareFailed { expected, current });
        }
        ApplyOutcome::Deduplicated { succeeded: true, deleted, .. } => {
            if expected.is_none() {
                *deleted
            } else {
                1
            }
        }
        ApplyOutcome::Deduplicated { succeeded: false, .. } if !expected.is_none() => {
            let current = compared_version(&committed, key)?;
            let current = current.map_or(Revision::ZERO, |it| Revision(it.version.revision));
            return Err(GatewayError::CompareFailed { expected, current });
        }
        ApplyOutcome::Deduplicated { deleted, .. } => *deleted,
        ApplyOutcome::Transacted { .. }
        | ApplyOutcome::Updated { .. }
        | ApplyOutcome::Renewed(_)
        | ApplyOutcome::Etcd(_)
        | ApplyOutcome::Refused(_)
        | ApplyOutcome::Nothing => {
            return Err(unexpected_outcome(&committed.proposed));
        }
    };
    Ok(v1::DeleteResponse {
        deleted,
        revision: committed.receipt.revision,
        next_page_token: Bytes::new(),
        receipt: Some(committed.receipt),
        dot: String::new(),
    })
}

/// The version on which the first attempt of a retried condition failed. If the history no longer has it, the
/// current one.
fn compared_version(
    committed: &CommittedWrite<'_>,
    key_ref: &KeyRef<'_>,
) -> Result<Option<VisibleKey>, GatewayError> {
    let (group, key, at) = (committed.group, &key_ref.key, committed.receipt.revision);
    let version = match group.table().get_at(key, at) {
        Err(EngineError::BelowFloor { .. }) => group.table().get(key),
        version => version,
    };
    let reader = group.reader(key_ref.keyspace.options.conflict, Revision(at));
    version.and_then(|it| reader.evaluate(key, it)).map_err(from_engine_error)
}

fn compare_and_set_response(
    committed: CommittedWrite<'_>,
    key: &KeyRef<'_>,
) -> Result<v1::CompareAndSetResponse, GatewayError> {
    let (succeeded, current) = match &committed.proposed.applied.outcome {
        ApplyOutcome::Compared { succeeded, current } => (*succeeded, current.clone()),
        ApplyOutcome::Deduplicated { succeeded: true, .. } => (true, None),
        ApplyOutcome::Deduplicated { succeeded: false, .. } => {
            (false, compared_version(&committed, key)?)
        }
        ApplyOutcome::Written { .. }
        | ApplyOutcome::Transacted { .. }
        | ApplyOutcome::Updated { .. }
        | ApplyOutcome::Renewed(_)
        | ApplyOutcome::Etcd(_)
        | ApplyOutcome::Refused(_)
        | ApplyOutcome::Nothing => return Err(unexpected_outcome(&committed.proposed)),
    };
    Ok(v1::CompareAndSetResponse {
        succeeded,
        revision: if succeeded { committed.receipt.revision } else { 0 },
        current: current.map(|it| committed_row(key.user_key.clone(), it)).transpose()?,
        receipt: Some(committed.receipt),
    })
}

/// Validates the level of a write, and shortens its deadline to the level's budget.
pub(crate) fn write_context(
    keyspace: &KeyspaceView,
    operation: Operation,
    consistency: Option<&v1::Consistency>,
    context: Context,
) -> Result<Context, GatewayError> {
    let mode = keyspace.options.mode;
    let budget = consistency::write_budget(&keyspace.name, mode, operation, consistency)?;
    Ok(context.within(budget))
}

/// Whether a write with this causal context keeps the values that it does not cover.
fn keeps_unseen(sealed: Option<&Bytes>) -> bool {
    sealed.is_some() && !is_planted(Bug::LogIgnoresContexts)
}
