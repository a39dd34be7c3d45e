//! History: the committed versions of one key.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quorate_cluster::access::view::AccessView;
use quorate_proto::etcd::mvccpb;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::Group;
use quorate_raft::machine::ByteBudget;
use quorate_storage::engine::{HistoryEntry, Version};
use quorate_types::limits::RESPONSE_MAX_BYTES;
use quorate_types::{Api, Effect, KeyspaceOptions, Revision, boxed_future};

use crate::causality::row::earlier_row;
use crate::causality::session::Observed;
use crate::operations::Operations;
use crate::request::budget::{PAGE_MAX_BYTES, PageBudget};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;
use crate::request::key::any_keyspace;
use crate::request::ladder::run_ladder;
use crate::request::opaque::Kind;
use crate::request::page_token::{Fingerprint, PageToken};
use crate::request::{consistency, validate};
use crate::routing::attempt::Prefer;
use crate::routing::leader::{AttemptError, RouteParams};

impl Operations {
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
        let catalog = self.node.catalog();
        let keyspace = any_keyspace(&catalog, &request.keyspace)?;
        validate::key("key", &request.key, &keyspace.options)?;
        let (page_token, cluster) = (&request.page_token, self.cluster);
        let fingerprint = Fingerprint::for_keyspace(keyspace).bytes(&request.key).finish();
        let page = HistoryPage {
            through: if page_token.is_empty() {
                u64::MAX
            } else {
                PageToken::decode(Kind::History, cluster, fingerprint, page_token)?.at.0
            },
            limit: validate::history_limit(request.limit)?,
            may_end_early: request.limit == 0,
        };
        let consistency = request.consistency.as_ref();
        if consistency::is_eventual(keyspace.options.mode, consistency) {
            return Err(GatewayError::NotImplemented {
                what: "reading the history of a key from the eventual store".to_owned(),
                alternative: "strong and mixed keyspaces keep a history of committed writes",
            });
        }
        let read = self.strong.read_params(
            keyspace,
            &request.key,
            Revision::ZERO,
            consistency,
            &context,
        )?;
        let (user_key, read) = (&request.key, &read);
        let name = &keyspace.name;
        run_ladder(&read.plan, &context, |rung, context| async move {
            let level = rung.level;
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
                let (session, snapshot) = (&read.session, waiting.await?);
                let catalog = self.node.catalog();
                let to_entry =
                    |entry| history_entry(user_key, &keyspace.options, catalog.access(), entry);
                let (entries, next) =
                    page.read(&group, &read.key, to_entry).map_err(AttemptError::Rejected)?;
                let token =
                    next.map(|at| PageToken { fingerprint, at, bucket: 0, key: Bytes::new() });
                let newest = entries.first().and_then(|entry| entry.version.as_ref());
                let receipt = self.strong.read_receipt(
                    session,
                    &group,
                    snapshot.including(newest.map(|version| version.revision)),
                    Observed::Values,
                    level,
                    &context,
                );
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
            self.router.route(&route, serve_local, resend).await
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
        let bytes_max = if self.may_end_early { PAGE_MAX_BYTES } else { RESPONSE_MAX_BYTES };
        let stored = group.table().history_within(key, self.through, self.limit + 1, bytes_max);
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
        let mut entries = stored.into_iter().map(to_entry).collect::<Result<Vec<_>, _>>()?;
        has_more |= self.may_end_early && PageBudget::truncate(&mut entries);
        let last = entries.last().and_then(|entry| entry.version.as_ref());
        let next = last.filter(|_| has_more).map(|last| Revision(last.revision.saturating_sub(1)));
        Ok((entries, next))
    }
}

fn history_entry(
    user_key: &Bytes,
    options: &KeyspaceOptions,
    access: &AccessView,
    entry: HistoryEntry,
) -> Result<v1::history_response::Entry, GatewayError> {
    let deleted = entry.value.is_none();
    let mut version = match entry.value {
        Some(version) => earlier_row(options.conflict, user_key.clone(), version)?,
        None => v1::KeyValue {
            key: user_key.clone(),
            revision: entry.revision,
            ..v1::KeyValue::default()
        },
    };
    if options.api == Api::Etcd {
        // Values written through the etcd API are stored together with their counters.
        let decoded = mvccpb::KeyValue::decode(version.value);
        version.value = decoded.map_err(|error| GatewayError::internal(error.to_string()))?.value;
    }
    Ok(v1::history_response::Entry {
        version: Some(version),
        deleted,
        author: access.author_name(entry.author).unwrap_or_default().to_owned(),
    })
}
