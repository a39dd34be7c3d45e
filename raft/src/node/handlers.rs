//! The interfaces through which a node calls the gateway and the eventual store, which start after it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::internal as wire;
use quorate_proto::v1::EventualStatus;
use quorate_storage::engine::RangeTable;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::{CommittedProposal, Group, RaftNode};

/// Checks writes against the quotas that several ranges share.
pub trait QuotaChecker: Send + Sync {
    /// Checks a command if its range needs that, and proposes it before `deadline`. After an error, it may still
    /// be committed.
    fn propose<'a>(
        &'a self,
        group: &'a Group,
        command: wire::Command,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<CommittedProposal, String>>;
}

impl RaftNode {
    /// Sets the checker of shared quotas. Only the first call has an effect.
    pub fn set_quota_checker(&self, checker: Weak<dyn QuotaChecker>) {
        let _ = self.inner.quota_checker.set(checker);
    }

    /// The checker of shared quotas, while the gateway exists.
    pub fn quota_checker(&self) -> Option<Arc<dyn QuotaChecker>> {
        self.inner.quota_checker.get()?.upgrade()
    }
}

/// Executes requests that other gateways forward.
#[async_trait::async_trait]
pub trait ForwardHandler: Send + Sync {
    /// Executes a request. Errors are returned in the response.
    async fn handle(&self, from: NodeId, forward: wire::Forward) -> wire::ForwardResponse;

    /// Reads, or waits for, the events of a range.
    async fn events(&self, range: RangeId, request: wire::EventsRequest) -> wire::EventsResponse;
    /// Serves a call to an etcd keyspace.
    async fn etcd(&self, range: RangeId, call: wire::EtcdCall) -> wire::EtcdAnswer;
    /// Reports the keys that encrypt secrets.
    async fn secret_keys(&self) -> Option<quorate_proto::v1::NodeSecretKeys>;
    /// Executes one step of a backup or restore.
    async fn backup(&self, range: RangeId, call: wire::BackupCall) -> wire::BackupAnswer;

    /// Executes one step of a cross-range transaction.
    async fn transaction(
        &self,
        range: RangeId,
        step: wire::TransactionStep,
    ) -> wire::TransactionAnswer;
}

/// Sends the response to an eventual store request. Does not block.
pub type EventualResponder = Box<dyn FnOnce(wire::EventualResponse) + Send>;

/// Serves eventual store requests from other nodes.
pub trait EventualHandler: Send + Sync {
    /// Serves one request for a range. Errors are returned in the response. Calls are sequential per peer, so
    /// slow work must run elsewhere.
    fn handle(
        &self,
        from: NodeId,
        range: RangeId,
        request: wire::EventualRequest,
        respond: EventualResponder,
    );

    /// Reports this node's eventual store data for a range. Scans the whole range.
    fn report(&self, range: RangeId) -> Option<EventualStatus>;

    /// Whether this node has received all eventual store data of a range assigned to it.
    fn is_filled(&self, range: RangeId) -> bool;

    /// Whether this node has a first copy of a range that is moving to it.
    fn has_copied(&self, range: RangeId) -> bool;

    /// Whether the local replica has taken over this node's data from the range's ancestors.
    fn has_inherited(&self, range: RangeId) -> bool;

    /// Whether the range may end: few local writes await absorption, or its records have been copied.
    fn is_drained(&self, range: RangeId) -> bool;

    /// The table of an `eventual` range and the row interval of its records, if this node has them.
    fn records_table(&self, range: RangeId) -> Option<(RangeTable, (Bytes, Bytes))>;

    /// Whether the new replicas of a range that moved away have received all of this node's data.
    fn has_handed_over(&self, range: RangeId) -> bool;

    /// Passes this node's hints to the other primaries, before its disk is set aside as an old copy.
    fn hand_off_old_copy(&self) -> BoxFuture<'_, Result<(), String>>;

    /// How many hints this node keeps, and their bytes.
    fn hints(&self) -> (u64, u64);

    /// The longest time since a local replica was last found equal to another primary.
    fn repair_lag(&self) -> Duration;
}
