//! etcd's v3 API on top of one Quorate keyspace (`keyspace create NAME --api etcd`), for unmodified etcd
//! clients.
//!
//! A request becomes an `EtcdCall`, which a local or remote replica of the keyspace's single range serves
//! (`replica`). Changes go to the leader, and the state machine implements their semantics
//! (`quorate_raft::machine::etcd`). docs/reference/etcd.md lists what is supported.

#![recursion_limit = "256"]

mod admission;
mod alarms;
mod auth;
mod cluster;
mod election;
mod errors;
mod json;
mod kv;
mod leader;
mod lease;
mod lock;
mod lock_queue;
mod maintenance;
mod metrics;
mod pages;
mod permissions;
mod read_only;
mod reader;
mod replica;
mod responses;
mod schemas;
mod serve;
mod snapshot;
mod steps;
mod streams;
mod traffic;
mod unserved;
mod unsupported;
mod validate;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::catalog::{CatalogView, KeyspaceView, RangeView};
use quorate_cluster::transport::CallError;
use quorate_gateway::Gateway;
use quorate_gateway::access::Principal;
use quorate_gateway::request::deadline;
use quorate_gateway::request::key::{check_catalog_loaded, check_open};
use quorate_gateway::routing::attempt::{Policy, Prefer};
use quorate_proto::etcd::etcdserverpb::ResponseHeader;
use quorate_proto::internal::etcd_answer::Answer;
use quorate_proto::internal::etcd_call::Call;
use quorate_proto::internal::{EtcdCall, EtcdLook, EtcdLooked};
use quorate_types::{Api, Author, NodeId, RangeId, boxed_future, stable_hash, user_interval};
use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::MetadataMap;

use self::read_only::ReadOnlyTxn;
use self::unserved::Unserved;

pub use self::json::paths_served;
pub use self::replica::etcd_for_peer;
pub use self::serve::{
    ETCD_KEYSPACE_DEFAULT, EtcdOptions, PROGRESS_INTERVAL_DEFAULT, PROGRESS_INTERVAL_MIN,
    in_process_services, serve_etcd,
};

/// The timeout of a request whose client sets none. Same as in etcd.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(7);

/// The store that etcd clients see: one keyspace, accessed through one gateway. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct EtcdStore {
    gateway: Gateway,
    keyspace: Arc<str>,
    /// The URL scheme of the members: `http` or `https`.
    scheme: &'static str,
    /// The author recorded for changes made through this handle.
    author: Author,
    /// The caller, if this handle serves a call that changes keys.
    principal: Option<Principal>,
}

/// A replica's response, with the store's revision and Raft term.
#[derive(Debug)]
pub(crate) struct ReplicaReply {
    revision: i64,
    term: u64,
    answer: Option<Answer>,
}

/// Finds an etcd keyspace and its single range.
fn find_keyspace<'a>(
    catalog: &'a CatalogView,
    name: &str,
) -> Result<(&'a KeyspaceView, &'a RangeView), Status> {
    let missing = || {
        if check_catalog_loaded(catalog).is_err() {
            return errors::no_leader();
        }
        Status::unavailable(format!(
            "etcdserver: no keyspace `{name}` with the etcd API; create it with `quorate keyspace create \
             {name} --api etcd`"
        ))
    };
    let keyspace = catalog.keyspace(name).ok_or_else(missing)?;
    check_open(keyspace).map_err(|closed| Status::unavailable(format!("etcdserver: {closed}")))?;
    match (keyspace.options.api, &keyspace.ranges[..]) {
        (Api::Etcd, [range]) => Ok((keyspace, range)),
        _ => Err(missing()),
    }
}

/// Returns the prefix of every stored key of a keyspace.
fn prefix(keyspace: &KeyspaceView) -> Bytes {
    user_interval(keyspace.id, None, &[], &[]).start
}

/// Returns the deadline of a call. As in etcd, the client's timeout is not capped.
fn deadline_of(metadata: &MetadataMap) -> Result<Instant, Status> {
    let timeout = deadline::requested_timeout(metadata)?.map(deadline::without_response_time);
    Ok(Instant::now() + timeout.unwrap_or(TIMEOUT_DEFAULT))
}

impl EtcdStore {
    pub(crate) fn new(gateway: Gateway, keyspace: String, is_secure: bool) -> EtcdStore {
        EtcdStore {
            gateway,
            keyspace: keyspace.into(),
            scheme: if is_secure { "https" } else { "http" },
            author: Author::NONE,
            principal: None,
        }
    }

    /// Builds the header that etcd clients expect in every response.
    pub(crate) fn header(&self, revision: i64, term: u64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: stable_hash(self.gateway.node().cluster().as_bytes()),
            member_id: self.gateway.node_id().0,
            revision,
            raft_term: term,
        }
    }

    /// Sends a call to a replica: the leader if the call needs it, otherwise preferably the local one.
    ///
    /// # Errors
    ///
    /// See [`EtcdStore::call`], the entry point for callers.
    async fn route_call(&self, call: &Call, deadline: Instant) -> Result<ReplicaReply, Status> {
        let prefer = if needs_leader(call) { Prefer::Leader } else { Prefer::Local };
        let catalog = self.gateway.node().catalog();
        let (_, range) = find_keyspace(&catalog, &self.keyspace)?;
        let policy = Policy::until(prefer, deadline);
        let mut search = self.gateway.router().search(range, policy);
        while let Some(node) = search.next().await {
            if self.gateway.is_stopping() {
                return Err(errors::stopped());
            }
            let result = if node == self.gateway.node_id() {
                self.call_local(call, deadline).await
            } else {
                self.call_remote(node, range.id, call, deadline).await
            };
            match result {
                Ok(reply) => return Ok(reply),
                Err(Unserved::Refused(status)) => return Err(status),
                Err(Unserved::Elsewhere { hint }) => search.hint(hint),
                Err(Unserved::Unknown) if is_change(call) => break,
                Err(Unserved::NotNow(_) | Unserved::Unknown) => {}
            }
        }
        Err(errors::timed_out())
    }

    async fn call_local(&self, call: &Call, deadline: Instant) -> Result<ReplicaReply, Unserved> {
        let catalog = self.gateway.node().catalog();
        let (keyspace, range) = find_keyspace(&catalog, &self.keyspace)?;
        let Some(group) = self.gateway.node().group(range.id) else {
            return Err(Unserved::Elsewhere { hint: None });
        };
        if needs_leader(call) && !group.is_leader() {
            let hint = group.leader();
            return Err(Unserved::Elsewhere { hint });
        }
        let prefix = prefix(keyspace);
        replica::serve(self.gateway.admission(), &group, &prefix, call, deadline).await
    }

    #[boxed_future]
    async fn call_remote(
        &self,
        node: NodeId,
        range: RangeId,
        call: &Call,
        deadline: Instant,
    ) -> Result<ReplicaReply, Unserved> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let sent = EtcdCall {
            keyspace: self.keyspace.to_string(),
            timeout_ms: u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX),
            call: Some(call.clone()),
        };
        match self.gateway.node().call_peer(node, range, sent, remaining).await {
            Ok(answer) => {
                let reply = replica::reply_from_wire(answer)?;
                self.gateway.router().record_served_by(range, node);
                Ok(reply)
            }
            Err(CallError::NotSent(_)) => Err(Unserved::Elsewhere { hint: None }),
            Err(CallError::ConnectionLost | CallError::TimedOut | CallError::Refused(_)) => {
                Err(Unserved::Unknown)
            }
            Err(CallError::TooLarge { .. }) => Err(errors::request_too_large().into()),
            Err(error @ CallError::ResponseTooLarge { .. }) if is_change(call) => {
                Err(errors::response_lost(&error).into())
            }
            Err(error @ CallError::ResponseTooLarge { .. }) => {
                Err(errors::too_large_to_forward(&error).into())
            }
        }
    }

    /// Queries the store's current revision and Raft state.
    pub(crate) async fn query_state(
        &self,
        query: EtcdLook,
        deadline: Instant,
    ) -> Result<(ReplicaReply, EtcdLooked), Status> {
        let mut reply = self.call(Call::Look(query), deadline).await?;
        match reply.answer.take() {
            Some(Answer::Looked(state)) => Ok((reply, state)),
            _ => Err(unexpected_outcome()),
        }
    }
}

/// Whether a call must go to the leader, which commits changes and tracks lease expiry.
fn needs_leader(call: &Call) -> bool {
    match call {
        Call::Command(_) => is_change(call),
        Call::Keep(_) | Call::Lease(_) => true,
        Call::Range(_) | Call::Page(_) | Call::Look(_) => false,
    }
}

/// Whether a call may change keys or leases, so that it must not be repeated.
fn is_change(call: &Call) -> bool {
    matches!(call, Call::Command(command) if ReadOnlyTxn::from_command(command).is_none())
}

fn unexpected_outcome() -> Status {
    Status::internal("etcdserver: unexpected response type")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_a_catalog_responds_like_a_member_without_a_leader() {
        let error = find_keyspace(&CatalogView::default(), "etcd").map(drop).unwrap_err();
        assert_eq!(error.message(), "etcdserver: no leader");
    }
}
