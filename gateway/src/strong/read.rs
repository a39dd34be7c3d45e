//! Single-key reads: get and history. Any replica that can meet the level serves them. The rungs of a ladder
//! are tried in order.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quorate_cluster::access::view::AccessView;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_cluster::version::HISTORY_PAGES_VERSION;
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
use crate::request::budget::{PAGE_MAX_BYTES, PageBudget};
use crate::request::consistency::{self, ReadPlan, ReadRung};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;
use crate::request::key::{KeyRef, any_keyspace, keyspace, range_of};
use crate::request::opaque::Kind;
use crate::request::page_token::{Fingerprint, PageToken};
use crate::request::receipt::receipt;
use crate::request::response::{OperationResponse, key_value};
use crate::request::validate;
use crate::routing::attempt::Prefer;
use crate::routing::leader::{AttemptError, RouteParams};
use crate::strong::read_point::{ReadRequirement, ReadSnapshot};
use crate::strong::session::Views;
use crate::strong::session::{Observed, Session, consistency_of};

/// The parameters that all single-key reads share.
struct ReadParams<'a> {
    range: &'a RangeView,
    key: Bytes,
    mode: Mode,
    plan: ReadPlan,
    session: Session,
    at: Revision,
}

impl ReadParams<'_> {
    fn requirement(&self, level: ReadLevel) -> ReadRequirement {
        if self.at.is_none() {
            self.session.requirement(level, self.range.id)
        } else {
            ReadRequirement::At(self.at)
        }
    }

    /// How many replicas' views are merged; `None`: read committed state. A session reads the view if, as far
    /// as this node knows, the log has not committed all of its writes.
    fn eventual_copies(&self, gateway: &Gateway, level: ReadLevel) -> Option<Copies> {
        if !self.at.is_none() {
            return None;
        }
        let has_uncommitted = || {
            let dots = self.session.required(self.range.id).dots;
            let group = gateway.node().group(self.range.id);
            let has_committed_all =
                |group: &Group| group.uncommitted(Some(&self.key), &dots).is_empty();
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
    fn consistency(&self, level: ReadLevel) -> Option<v1::Consistency> {
        Some(consistency_of(level, &self.session))
    }
}

/// Whether the error means that the level cannot be met now, so the next rung may be tried.
fn allows_fallback(error: &GatewayError) -> bool {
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
        request: &v1::GetRequest,
        context: Context,
    ) -> Result<v1::GetResponse, GatewayError> {
        let catalog = self.node().catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        validate::key("key", &request.key, &keyspace.options)?;
        let at = Revision(request.at_revision);
        let consistency = request.consistency.as_ref();
        self.fence(keyspace, &request.key, consistency, &context)
            .await?;
        let read = self.read_params(keyspace, &request.key, at, consistency, &context)?;
        let (request, read) = (&request.key, &read);
        let name = &keyspace.name;
        self.run_ladder(&read.plan, &context, |rung, context| async move {
            let level = rung.level;
            if let Some(copies) = read.eventual_copies(self, level) {
                let key_ref = KeyRef {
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
                let eventual_read = Views {
                    level,
                    copies,
                    session: &read.session,
                };
                return self
                    .eventual_get(&key_ref, &eventual_read, &context, resend)
                    .await;
            }
            let serve_local = |group: Arc<Group>| async move {
                let key = Some(&read.key[..]);
                let (requirement, deadline) = (read.requirement(level), context.deadline);
                let waiting = self.await_session_read_point(
                    &group,
                    key,
                    requirement,
                    &read.session,
                    deadline,
                );
                let snapshot = waiting.await?;
                let key_ref = KeyRef {
                    keyspace,
                    range: read.range,
                    user_key: request,
                    key: read.key.clone(),
                };
                let response = self.get_response(read, &key_ref, &group, snapshot, level, &context);
                response.map_err(AttemptError::Rejected)
            };
            let resend = || {
                Request::Get(v1::GetRequest {
                    keyspace: name.clone(),
                    key: request.clone(),
                    consistency: read.consistency(level),
                    at_revision: read.at.0,
                })
            };
            let route = RouteParams {
                range: read.range,
                prefer: Prefer::for_get(keyspace, level),
                handle: None,
                context: &context,
            };
            self.route(&route, serve_local, resend).await
        })
        .await
    }

    fn read_params<'a>(
        &self,
        keyspace: &'a KeyspaceView,
        key: &[u8],
        at: Revision,
        consistency: Option<&v1::Consistency>,
        context: &Context,
    ) -> Result<ReadParams<'a>, GatewayError> {
        let operation = if at.is_none() {
            Operation::Read
        } else {
            Operation::Snapshot
        };
        let mode = keyspace.options.mode;
        let plan = consistency::read_plan(&keyspace.name, mode, operation, consistency)?;
        let session = self.session(keyspace, consistency)?;
        let (range, key) = range_of(keyspace, key, context)?;
        Ok(ReadParams {
            range,
            key,
            mode,
            plan,
            session,
            at,
        })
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
        // A prepared transaction may still write the key below later revisions.
        let applied = (level != ReadLevel::Linearizable && at.is_none()).then(|| group.applied());
        let reserved_above = applied
            .filter(|it| it.may_write && group.is_reserved(&read.key))
            .map(|it| it.closed.0);
        let view = match at {
            None if key_ref.keyspace.options.mode == Mode::Mixed => {
                self.committed_key_view(key_ref, group)?
            }
            None => self.version_view(key_ref, table.get(&read.key).map_err(from_engine_error)?)?,
            Some(at) => {
                let version = table.get_at(&read.key, at.0).map_err(from_engine_error)?;
                self.version_view(key_ref, version)?
            }
        };
        // The receipt must be built after the table was read.
        let observed = view
            .seen
            .as_ref()
            .map_or(Observed::Values, |seen| Observed::Key(&read.key, seen));
        let mut receipt =
            self.read_receipt(&read.session, group, snapshot, observed, level, context);
        if let Some(closed) = reserved_above {
            receipt.revision = closed.max(view.entry.as_ref().map_or(0, |entry| entry.revision));
        }
        if at.is_none() && key_ref.keyspace.options.mode == Mode::Mixed {
            let range = key_ref.range.id;
            receipt.tentative = self.eventual().is_tentative(range, &key_ref.key)?;
        }
        view.into_get_response(receipt)
    }

    /// Builds the receipt of a read. Call it after reading the table: the state that was read may be newer
    /// than `snapshot`, and the session must not fall behind it.
    pub(crate) fn read_receipt(
        &self,
        session: &Session,
        group: &Group,
        snapshot: ReadSnapshot,
        observed: Observed<'_>,
        level: ReadLevel,
        context: &Context,
    ) -> v1::Receipt {
        let revision = match snapshot.at {
            Some(at) => at,
            None => snapshot
                .revision
                .max(Revision(group.table().last_revision())),
        };
        let rung = consistency::read_rung_to_wire(level);
        let mut receipt = receipt(
            self.node_id(),
            group,
            rung,
            revision,
            snapshot.timing,
            context,
        );
        receipt.staleness_ms = snapshot
            .staleness
            // A bound does not apply to a revision that the caller chose.
            .filter(|age| !matches!(level, ReadLevel::Bounded(bound) if *age > bound))
            .map(|staleness| u64::try_from(staleness.as_millis()).unwrap_or(u64::MAX));
        receipt.session_missing = snapshot.missing;
        receipt.by_lease = snapshot.by_lease;
        receipt.session_token = session.token_after_log_access(group, revision, observed);
        receipt
    }

    /// Tries the rungs of a ladder in order, each within its budget. The receipt lists why earlier rungs
    /// failed.
    pub(crate) async fn run_ladder<T, Attempt, AttemptFuture>(
        &self,
        plan: &ReadPlan,
        context: &Context,
        attempt: Attempt,
    ) -> Result<T, GatewayError>
    where
        T: OperationResponse,
        Attempt: Fn(ReadRung, Context) -> AttemptFuture,
        AttemptFuture: Future<Output = Result<T, GatewayError>>,
    {
        let last = plan.len() - 1;
        let mut failed = Vec::new();
        for (index, rung) in plan.rungs().enumerate() {
            let limit =
                consistency::rung_deadline(rung, index == last, Instant::now(), context.deadline);
            match attempt(rung, context.until(limit)).await {
                Ok(mut response) => {
                    let receipt = response.receipt();
                    receipt.rung = u32::try_from(index).unwrap_or(u32::MAX);
                    receipt.failed = failed;
                    return Ok(response);
                }
                Err(error) if index == last || !allows_fallback(&error) => return Err(error),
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
        let (page_token, cluster) = (&request.page_token, self.cluster());
        let fingerprint = Fingerprint::new(keyspace.id).bytes(&request.key).finish();
        let has_pages =
            !page_token.is_empty() || catalog.cluster_version() >= HISTORY_PAGES_VERSION;
        let page = HistoryPage {
            through: if page_token.is_empty() {
                u64::MAX
            } else {
                PageToken::decode(Kind::History, cluster, fingerprint, page_token)?
                    .at
                    .0
            },
            limit: validate::history_limit(request.limit)?,
            may_end_early: has_pages && request.limit == 0,
        };
        let consistency = request.consistency.as_ref();
        if consistency::is_eventual(keyspace.options.mode, consistency) {
            return Err(GatewayError::NotImplemented {
                what: "reading the history of a key from the eventual store".to_owned(),
                alternative: "strong and mixed keyspaces keep a history of committed writes",
            });
        }
        let read = self.read_params(
            keyspace,
            &request.key,
            Revision::ZERO,
            consistency,
            &context,
        )?;
        let (user_key, read) = (&request.key, &read);
        let name = &keyspace.name;
        self.run_ladder(&read.plan, &context, |rung, context| async move {
            let level = rung.level;
            let serve_local = |group: Arc<Group>| async move {
                let key = Some(&read.key[..]);
                let (requirement, deadline) = (read.requirement(level), context.deadline);
                let waiting = self.await_session_read_point(
                    &group,
                    key,
                    requirement,
                    &read.session,
                    deadline,
                );
                let (session, snapshot) = (&read.session, waiting.await?);
                let catalog = self.node().catalog();
                let to_entry =
                    |entry| history_entry(user_key, keyspace.options.api, catalog.access(), entry);
                let (entries, next) = page
                    .read(&group, &read.key, to_entry)
                    .map_err(AttemptError::Rejected)?;
                let token = next.filter(|_| has_pages).map(|at| PageToken {
                    fingerprint,
                    at,
                    bucket: 0,
                    key: Bytes::new(),
                });
                let receipt =
                    self.read_receipt(session, &group, snapshot, Observed::Values, level, &context);
                Ok(v1::HistoryResponse {
                    entries,
                    floor: group.table().floor(),
                    receipt: Some(receipt),
                    next_page_token: token
                        .map_or_else(Bytes::new, |it| it.encode(Kind::History, cluster)),
                })
            };
            let resend = || {
                Request::History(v1::HistoryRequest {
                    keyspace: name.clone(),
                    key: user_key.clone(),
                    limit: request.limit,
                    page_token: page_token.clone(),
                    consistency: read.consistency(level),
                })
            };
            let route = RouteParams {
                range: read.range,
                prefer: Prefer::for_level(level),
                handle: None,
                context: &context,
            };
            self.route(&route, serve_local, resend).await
        })
        .await
    }
}

/// The part of a key's history that a request asks for.
#[derive(Clone, Copy)]
struct HistoryPage {
    /// The newest revision to return.
    through: u64,
    limit: usize,
    /// Whether large versions end the page before `limit`. Otherwise they are an error.
    may_end_early: bool,
}

impl HistoryPage {
    /// Returns the page's versions, and the revision at which the next page starts.
    fn read(
        self,
        group: &Group,
        key: &Bytes,
        to_entry: impl Fn(HistoryEntry) -> Result<v1::history_response::Entry, GatewayError>,
    ) -> Result<(Vec<v1::history_response::Entry>, Option<Revision>), GatewayError> {
        group.count_request(Some(key));
        let bytes_max = if self.may_end_early {
            PAGE_MAX_BYTES
        } else {
            RESPONSE_MAX_BYTES
        };
        let stored = group
            .table()
            .history_within(key, self.through, self.limit + 1, bytes_max);
        let mut stored = stored.map_err(from_engine_error)?;
        let mut budget = ByteBudget::new(bytes_max);
        let bytes =
            |entry: &HistoryEntry| key.len() + entry.value.as_ref().map_or(0, Version::bytes);
        // The first version is returned whatever its siblings take.
        let fitting = stored
            .iter()
            .take(self.limit)
            .take_while(|entry| budget.charge(bytes(entry)))
            .count()
            .max(1);
        if budget.is_exceeded() && self.limit > 1 && !self.may_end_early {
            return Err(GatewayError::ResponseTooLarge {
                advice: format!("set the limit to at most {fitting} versions").into(),
                effect: Effect::None,
                transaction: None,
            });
        }
        let mut has_more = budget.is_exceeded() || stored.len() > fitting;
        stored.truncate(fitting);
        let mut entries = stored
            .into_iter()
            .map(to_entry)
            .collect::<Result<Vec<_>, _>>()?;
        has_more |= self.may_end_early && PageBudget::truncate(&mut entries);
        let last = entries.last().and_then(|entry| entry.version.as_ref());
        let next = last
            .filter(|_| has_more)
            .map(|last| Revision(last.revision.saturating_sub(1)));
        Ok((entries, next))
    }
}

fn history_entry(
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
        let decoded = mvccpb::KeyValue::decode(version.value);
        version.value = decoded
            .map_err(|error| GatewayError::internal(error.to_string()))?
            .value;
    }
    Ok(v1::history_response::Entry {
        version: Some(version),
        deleted,
        author: access
            .author_name(entry.author)
            .unwrap_or_default()
            .to_owned(),
    })
}
