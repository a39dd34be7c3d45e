//! Single-key reads: get and history. Any replica that can meet the level serves them. The rungs of a ladder
//! are tried in order.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quorate_cluster::access::view::AccessView;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::etcd::mvccpb;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::Group;
use quorate_raft::machine::ByteBudget;
use quorate_storage::engine::{HistoryEntry, Version};
use quorate_types::limits::RESPONSE_MAX_BYTES;
use quorate_types::{Api, Copies, Effect, Mode, Operation, ReadLevel, Revision, boxed_future};
use tokio::time::Instant;
use tonic::Code;

use crate::gateway::Gateway;
use crate::request::consistency::{self, ReadPlan, ReadRung};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::stored;
use crate::request::key::{KeyRef, any_keyspace, keyspace, range_of};
use crate::request::receipt::receipt;
use crate::request::response::{Answer, key_value};
use crate::request::validate;
use crate::routing::attempt::Prefer;
use crate::routing::leader::{Errand, Unserved};
use crate::strong::read_point::{ReadRequirement, ReadSnapshot};
use crate::strong::session::Views;
use crate::strong::session::{Saw, Session, consistency_of};

/// The parameters that all single-key reads share.
struct Read<'a> {
    range: &'a RangeView,
    key: Bytes,
    mode: Mode,
    plan: ReadPlan,
    session: Session,
    at: Revision,
}

impl Read<'_> {
    fn want(&self, level: ReadLevel) -> ReadRequirement {
        if self.at.is_none() {
            self.session.want(level, self.range.id)
        } else {
            ReadRequirement::At(self.at)
        }
    }

    /// How many replicas' views are merged; `None`: read committed state. A session reads the view if, as far
    /// as this node knows, the log has not committed all of its writes.
    fn views(&self, gateway: &Gateway, level: ReadLevel) -> Option<Copies> {
        if !self.at.is_none() {
            return None;
        }
        let has_more = || {
            let dots = self.session.wanted(self.range.id).dots;
            let group = gateway.node().group(self.range.id);
            let knows_all = |group: &Group| group.uncommitted(Some(&self.key), &dots).is_empty();
            !dots.is_empty() && !group.as_deref().is_some_and(knows_all)
        };
        match level {
            ReadLevel::Eventual(copies) => Some(copies),
            ReadLevel::Session => match self.mode {
                Mode::Eventual => Some(Copies::One),
                Mode::Mixed => has_more().then_some(Copies::One),
                Mode::Strong => None,
            },
            ReadLevel::Linearizable | ReadLevel::Bounded(_) | ReadLevel::Stale => None,
        }
    }

    /// The consistency field for a peer: only this rung.
    fn consistency(&self, level: ReadLevel) -> Option<v1::Consistency> {
        Some(consistency_of(level, &self.session))
    }
}

/// Whether the error means that the level cannot be met now, so the next rung may be tried.
fn is_unmet(error: &GatewayError) -> bool {
    // The successors of a range that has ended may still serve the first rung.
    !matches!(error, GatewayError::RangeEnded { .. })
        && matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded)
        && error.effect() == Effect::None
}

impl Gateway {
    /// Reads one key.
    ///
    /// # Errors
    ///
    /// See [`GatewayError`]. A missing key is not an error.
    #[boxed_future]
    pub(crate) async fn get(
        &self,
        request: v1::GetRequest,
        context: Context,
    ) -> Result<v1::GetResponse, GatewayError> {
        let catalog = self.node().catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        validate::key("key", &request.key, &keyspace.options)?;
        let at = Revision(request.at_revision);
        let fence = request.consistency.as_ref();
        self.fence(keyspace, &request.key, fence, &context).await?;
        let read = self.read_of(keyspace, &request.key, at, request.consistency, &context)?;
        let (request, read) = (&request.key, &read);
        let name = &keyspace.name;
        self.climb(&read.plan, &context, |rung, context| async move {
            let level = rung.level;
            if let Some(copies) = read.views(self, level) {
                let place = KeyRef {
                    keyspace,
                    range: read.range,
                    user_key: request,
                    key: read.key.clone(),
                };
                let resend = || {
                    Request::Get(v1::GetRequest {
                        keyspace: name.clone(),
                        key: request.clone(),
                        consistency: read.consistency(level),
                        at_revision: 0,
                    })
                };
                let views = Views {
                    level,
                    copies,
                    session: &read.session,
                };
                return self.eventual_get(&place, &views, &context, resend).await;
            }
            let here = |group: Arc<Group>| async move {
                let key = Some(&read.key[..]);
                let (want, deadline) = (read.want(level), context.deadline);
                let stood = self.stand_in_session(&group, key, want, &read.session, deadline);
                let standing = stood.await?;
                let place = KeyRef {
                    keyspace,
                    range: read.range,
                    user_key: request,
                    key: read.key.clone(),
                };
                let got = self.got(read, &place, &group, standing, level, &context);
                got.map_err(Unserved::Refused)
            };
            let resend = || {
                Request::Get(v1::GetRequest {
                    keyspace: name.clone(),
                    key: request.clone(),
                    consistency: read.consistency(level),
                    at_revision: read.at.0,
                })
            };
            let errand = Errand {
                range: read.range,
                prefer: Prefer::of_get(keyspace, level),
                handle: None,
                context: &context,
            };
            self.route(&errand, here, resend).await
        })
        .await
    }

    fn read_of<'a>(
        &self,
        keyspace: &'a KeyspaceView,
        key: &[u8],
        at: Revision,
        consistency: Option<v1::Consistency>,
        context: &Context,
    ) -> Result<Read<'a>, GatewayError> {
        let operation = if at.is_none() {
            Operation::Read
        } else {
            Operation::Snapshot
        };
        let mode = keyspace.options.mode;
        let plan = consistency::read_plan(&keyspace.name, mode, operation, consistency.as_ref())?;
        let session = self.session(keyspace, consistency.as_ref())?;
        let (range, key) = range_of(keyspace, key, context)?;
        Ok(Read {
            range,
            key,
            mode,
            plan,
            session,
            at,
        })
    }

    fn got(
        &self,
        read: &Read<'_>,
        place: &KeyRef<'_>,
        group: &Group,
        standing: ReadSnapshot,
        level: ReadLevel,
        context: &Context,
    ) -> Result<v1::GetResponse, GatewayError> {
        group.count_request(Some(&read.key));
        let table = group.table();
        let at = standing.at;
        let shown = match at {
            None if place.keyspace.options.mode == Mode::Mixed => {
                self.committed_key(place, group)?
            }
            None => self.shown_version(place, table.get(&read.key).map_err(stored)?)?,
            Some(at) => {
                let version = table.get_at(&read.key, at.0).map_err(stored)?;
                self.shown_version(place, version)?
            }
        };
        // The receipt must be built after the table was read.
        let saw = shown.seen.as_ref().map_or(Saw::Values, Saw::Key);
        let mut receipt = self.read_receipt(&read.session, group, standing, saw, level, context);
        if at.is_none() && place.keyspace.options.mode == Mode::Mixed {
            let range = place.range.id;
            receipt.tentative = self.eventual().is_tentative(range, &place.key)?;
        }
        shown.answer(receipt)
    }

    /// Builds the receipt of a read. Call it after reading the table: the state that was read may be newer
    /// than `standing`, and the session must not fall behind it.
    pub(crate) fn read_receipt(
        &self,
        session: &Session,
        group: &Group,
        standing: ReadSnapshot,
        saw: Saw<'_>,
        level: ReadLevel,
        context: &Context,
    ) -> v1::Receipt {
        let revision = match standing.at {
            Some(at) => at,
            None => standing
                .revision
                .max(Revision(group.table().last_revision())),
        };
        let rung = consistency::read_rung_to_wire(level);
        let mut receipt = receipt(
            self.node_id(),
            group,
            rung,
            revision,
            standing.spent,
            context,
        );
        receipt.staleness_ms = standing
            .staleness
            .map(|staleness| u64::try_from(staleness.as_millis()).unwrap_or(u64::MAX));
        receipt.session_missing = standing.missing;
        receipt.by_lease = standing.by_lease;
        receipt.session_token = session.after_log(group, revision, saw);
        receipt
    }

    /// Tries the rungs of a ladder in order, each within its budget. The receipt lists why earlier rungs
    /// failed.
    pub(crate) async fn climb<T, Attempt, Attempted>(
        &self,
        plan: &ReadPlan,
        context: &Context,
        attempt: Attempt,
    ) -> Result<T, GatewayError>
    where
        T: Answer,
        Attempt: Fn(ReadRung, Context) -> Attempted,
        Attempted: Future<Output = Result<T, GatewayError>>,
    {
        let last = plan.len() - 1;
        let mut failed = Vec::new();
        for (at, rung) in plan.rungs().enumerate() {
            let limit =
                consistency::rung_deadline(rung, at == last, Instant::now(), context.deadline);
            match attempt(rung, context.until(limit)).await {
                Ok(mut answer) => {
                    let receipt = answer.receipt();
                    receipt.rung = u32::try_from(at).unwrap_or(u32::MAX);
                    receipt.failed = failed;
                    return Ok(answer);
                }
                Err(error) if at == last || !is_unmet(&error) => return Err(error),
                Err(error) => failed.push(error.to_string()),
            }
        }
        Err(GatewayError::internal("the ladder has no rungs"))
    }

    /// The committed versions of one key, newest first.
    ///
    /// # Errors
    ///
    /// See [`GatewayError`].
    #[boxed_future]
    pub(crate) async fn history(
        &self,
        request: v1::HistoryRequest,
        context: Context,
    ) -> Result<v1::HistoryResponse, GatewayError> {
        let catalog = self.node().catalog();
        let keyspace = any_keyspace(&catalog, &request.keyspace)?;
        validate::key("key", &request.key, &keyspace.options)?;
        let limit = validate::history_limit(request.limit)?;
        let consistency = request.consistency;
        if consistency::is_eventual(keyspace.options.mode, consistency.as_ref()) {
            return Err(GatewayError::NotImplemented {
                what: "reading the history of a key from the eventual store".to_owned(),
                instead: "strong and mixed keyspaces keep a history of committed writes",
            });
        }
        let read = self.read_of(
            keyspace,
            &request.key,
            Revision::ZERO,
            consistency,
            &context,
        )?;
        let (user_key, read) = (&request.key, &read);
        let name = &keyspace.name;
        self.climb(&read.plan, &context, |rung, context| async move {
            let level = rung.level;
            let here = |group: Arc<Group>| async move {
                let key = Some(&read.key[..]);
                let (want, deadline) = (read.want(level), context.deadline);
                let stood = self.stand_in_session(&group, key, want, &read.session, deadline);
                let (session, standing) = (&read.session, stood.await?);
                let receipt =
                    || self.read_receipt(session, &group, standing, Saw::Values, level, &context);
                let catalog = self.node().catalog();
                let shown =
                    |entry| entry_of(user_key, keyspace.options.api, catalog.access(), entry);
                told(read, &group, limit, shown, receipt).map_err(Unserved::Refused)
            };
            let resend = || {
                Request::History(v1::HistoryRequest {
                    keyspace: name.clone(),
                    key: user_key.clone(),
                    limit: request.limit,
                    consistency: read.consistency(level),
                })
            };
            let errand = Errand {
                range: read.range,
                prefer: Prefer::of(level),
                handle: None,
                context: &context,
            };
            self.route(&errand, here, resend).await
        })
        .await
    }
}

fn told(
    read: &Read<'_>,
    group: &Group,
    limit: usize,
    shown: impl Fn(HistoryEntry) -> Result<v1::history_response::Entry, GatewayError>,
    receipt: impl FnOnce() -> v1::Receipt,
) -> Result<v1::HistoryResponse, GatewayError> {
    group.count_request(Some(&read.key));
    let entries = group
        .table()
        .history_within(&read.key, limit, RESPONSE_MAX_BYTES);
    let entries = entries.map_err(stored)?;
    let mut budget = ByteBudget::new(RESPONSE_MAX_BYTES);
    let bytes =
        |entry: &HistoryEntry| read.key.len() + entry.value.as_ref().map_or(0, Version::bytes);
    // The first version is returned whatever its siblings take.
    let fitting = entries
        .iter()
        .take_while(|it| budget.charge(bytes(it)))
        .count();
    if budget.is_exceeded() && limit > 1 {
        return Err(GatewayError::ResponseTooLarge {
            advice: format!("set the limit to at most {} versions", fitting.max(1)).into(),
            effect: Effect::None,
            transaction: None,
        });
    }
    let entries = entries.into_iter().map(shown).collect::<Result<_, _>>()?;
    let floor = group.table().floor();
    Ok(v1::HistoryResponse {
        entries,
        floor,
        receipt: Some(receipt()),
    })
}

fn entry_of(
    user_key: &Bytes,
    api: Api,
    access: &AccessView,
    entry: HistoryEntry,
) -> Result<v1::history_response::Entry, GatewayError> {
    let deleted = entry.value.is_none();
    let mut version = match entry.value {
        Some(version) => key_value(user_key.clone(), version),
        None => v1::KeyValue {
            key: user_key.clone(),
            revision: entry.revision,
            ..v1::KeyValue::default()
        },
    };
    if api == Api::Etcd {
        // Values written through the etcd API are stored together with their counters.
        let kept = mvccpb::KeyValue::decode(version.value);
        version.value = kept
            .map_err(|error| GatewayError::internal(error.to_string()))?
            .value;
    }
    Ok(v1::history_response::Entry {
        version: Some(version),
        deleted,
        author: access.name_of(entry.author).unwrap_or_default().to_owned(),
    })
}
