//! Reads of one key's committed state. Any replica that can meet the level serves them.

use std::sync::Arc;

use bytes::Bytes;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::{Group, RaftNode};
use quorate_types::{Copies, Mode, Operation, ReadLevel, Revision};

use crate::causality::session::{Observed, ReadRequirement, Session, consistency_of};
use crate::causality::value_lease::committed_lease;
use crate::request::consistency::{self, ReadPlan};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;
use crate::request::key::{KeyRef, range_of};
use crate::request::receipt::receipt;
use crate::routing::attempt::Prefer;
use crate::routing::leader::{AttemptError, RouteParams};
use crate::strong::StrongPath;
use crate::strong::read_point::ReadSnapshot;

/// The parameters that all single-key reads share.
pub(crate) struct ReadParams<'a> {
    pub(crate) range: &'a RangeView,
    pub(crate) key: Bytes,
    mode: Mode,
    pub(crate) plan: ReadPlan,
    pub(crate) session: Session,
    at: Revision,
}

impl ReadParams<'_> {
    pub(crate) fn requirement(&self, level: ReadLevel) -> ReadRequirement {
        if self.at.is_none() {
            self.session.requirement(level, self.range.id)
        } else {
            ReadRequirement::At(self.at)
        }
    }

    /// How many replicas' views are merged; `None`: read committed state. A session reads the view if, as far
    /// as this node knows, the log has not committed all of its writes.
    pub(crate) fn eventual_copies(&self, node: &RaftNode, level: ReadLevel) -> Option<Copies> {
        if !self.at.is_none() {
            return None;
        }
        let has_uncommitted = || {
            let dots = &self.session.required(self.range.id).dots;
            let group = node.group(self.range.id);
            let has_committed_all =
                |group: &Group| group.uncommitted(Some(&self.key), dots).is_empty();
            !dots.is_empty() && !group.as_deref().is_some_and(has_committed_all)
        };
        match level {
            ReadLevel::Eventual(copies) | ReadLevel::StrictEventual(copies) => Some(copies),
            ReadLevel::Session => match self.mode {
                Mode::Eventual => Some(Copies::One),
                Mode::Mixed => has_uncommitted().then_some(Copies::One),
                Mode::Strong => None,
            },
            ReadLevel::Linearizable | ReadLevel::Bounded(_) | ReadLevel::Stale => None,
        }
    }

    /// The consistency field for a peer: only this rung.
    pub(crate) fn consistency(&self, level: ReadLevel) -> Option<v1::Consistency> {
        Some(consistency_of(level, &self.session))
    }
}

impl StrongPath {
    /// Reads a key's committed state at one level.
    pub(crate) async fn get(
        &self,
        keyspace: &KeyspaceView,
        user_key: &Bytes,
        read: &ReadParams<'_>,
        level: ReadLevel,
        with_lease: bool,
        context: Context,
    ) -> Result<v1::GetResponse, GatewayError> {
        let serve_local = |group: Arc<Group>| async move {
            let key = Some(&read.key[..]);
            let (requirement, deadline) = (read.requirement(level), context.deadline);
            let waiting = self.read_points.await_session_read_point(
                &group,
                key,
                requirement,
                &read.session,
                deadline,
            );
            let snapshot = waiting.await?;
            let key_ref = KeyRef { keyspace, range: read.range, user_key, key: read.key.clone() };
            let response = self.get_response(read, &key_ref, &group, snapshot, level, &context);
            let mut response = response.map_err(AttemptError::Rejected)?;
            if with_lease {
                let lease = committed_lease(&group, &key_ref, &response);
                response.lease = lease.map_err(AttemptError::Rejected)?;
            }
            Ok(response)
        };
        let resend = || {
            Request::Get(v1::GetRequest {
                keyspace: keyspace.name.clone(),
                key: user_key.clone(),
                consistency: read.consistency(level),
                at_revision: read.at.0,
                with_lease,
            })
        };
        let route = RouteParams {
            range: read.range,
            prefer: Prefer::for_get(keyspace, level),
            handle: None,
            context: &context,
        };
        self.router.route(&route, serve_local, resend).await
    }

    pub(crate) fn read_params<'a>(
        &self,
        keyspace: &'a KeyspaceView,
        key: &[u8],
        at: Revision,
        consistency: Option<&v1::Consistency>,
        context: &Context,
    ) -> Result<ReadParams<'a>, GatewayError> {
        let operation = if at.is_none() { Operation::Read } else { Operation::Snapshot };
        let mode = keyspace.options.mode;
        let plan = consistency::read_plan(&keyspace.name, mode, operation, consistency)?;
        let mut session = self.causality.session(keyspace, consistency)?;
        if !at.is_none() {
            session.ignore_expiries();
        }
        let (range, key) = range_of(keyspace, key, context)?;
        Ok(ReadParams { range, key, mode, plan, session, at })
    }

    fn get_response(
        &self,
        read: &ReadParams<'_>,
        key_ref: &KeyRef<'_>,
        group: &Group,
        snapshot: ReadSnapshot,
        level: ReadLevel,
        context: &Context,
    ) -> Result<v1::GetResponse, GatewayError> {
        group.count_request(Some(&read.key));
        let table = group.table();
        let at = snapshot.at;
        let reader =
            &snapshot.reader(group, key_ref.keyspace.options.conflict, level, &read.session);
        let view = match at {
            None if key_ref.keyspace.options.mode == Mode::Mixed => {
                self.causality.committed_key_view(key_ref, group, reader)?
            }
            None => self.causality.version_view(
                key_ref,
                table.get(&read.key).map_err(from_engine_error)?,
                reader,
            )?,
            Some(at) => {
                let version = table.get_at(&read.key, at.0).map_err(from_engine_error)?;
                self.causality.version_view(key_ref, version, reader)?
            }
        };
        // The receipt must be built after the table was read.
        let (key, hidden) = (&read.key[..], &view.hidden);
        let observed =
            view.seen.as_ref().map_or(Observed::Values, |seen| Observed::Key { key, seen, hidden });
        let returned = view.entry.as_ref().map_or(0, |entry| entry.revision);
        let snapshot = snapshot.including([returned]);
        let mut receipt =
            self.read_receipt(&read.session, group, snapshot, observed, level, context);
        if at.is_none() && key_ref.keyspace.options.mode == Mode::Mixed {
            let range = key_ref.range.id;
            receipt.tentative = self.eventual_store.is_tentative(range, &key_ref.key)?;
        }
        view.into_get_response(receipt)
    }

    /// Builds the receipt of a read. Call it after reading the table: the state that was read may be newer
    /// than `snapshot`, and the session must not fall behind it. The receipt has the revision of `snapshot`, because
    /// the read may lack any later write.
    pub(crate) fn read_receipt(
        &self,
        session: &Session,
        group: &Group,
        snapshot: ReadSnapshot,
        observed: Observed<'_>,
        level: ReadLevel,
        context: &Context,
    ) -> v1::Receipt {
        let revision = snapshot.at.unwrap_or(snapshot.complete_to);
        let last_revision = || Revision(group.table().last_revision());
        let newest = snapshot.at.unwrap_or_else(|| snapshot.revision.max(last_revision()));
        let rung = consistency::read_rung_to_wire(level);
        let mut receipt =
            receipt(self.node.node_id(), group, rung, revision, snapshot.timing, context);
        receipt.staleness_ms = snapshot
            .staleness
            // A bound does not apply to a revision that the caller chose.
            .filter(|age| !matches!(level, ReadLevel::Bounded(bound) if *age > bound))
            .map(|staleness| u64::try_from(staleness.as_millis()).unwrap_or(u64::MAX));
        receipt.session_missing = snapshot.missing;
        receipt.by_lease = snapshot.by_lease;
        receipt.session_token = session.token_after_log_access(group, newest, observed);
        receipt
    }
}
