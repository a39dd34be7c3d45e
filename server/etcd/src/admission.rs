//! Admission control and request metrics for the etcd port. etcd clients are subject to the same limits as
//! Quorate's own.
//!
//! A stream of many pages is admitted once as a whole, so it is never refused midway. Keep-alives and revocations
//! are always admitted: a lost lease or an unreleased lock causes more work than it saves.

use bytes::Bytes;
use quorate_cluster::access::view::AccessError;
use quorate_gateway::metrics::{LevelLabel, OperationLabel};
use quorate_gateway::request::admission::RequestPermit;
use quorate_gateway::request::errors::{GatewayError, status_of};
use quorate_gateway::request::response::with_guard;
use quorate_gateway::{Gateway, LARGE_RESPONSE_BYTES};
use quorate_proto::etcd::etcdserverpb::RangeResponse;
use quorate_proto::internal::etcd_call::Call;
use quorate_proto::internal::etcd_command::Request as Change;
use quorate_proto::internal::{Command, command};
use quorate_proto::v1;
use quorate_types::{Effect, boxed_future};
use tokio::time::Instant;
use tonic::Status;

use super::read_only::ReadOnlyTxn;
use super::{EtcdStore, ReplicaReply, errors};

/// etcd's exact message. Its clients compare the whole text.
const PERMISSION_DENIED: &str = "etcdserver: permission denied";
/// etcd's exact message, which clients also compare in full.
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

/// Admits an etcd call of the given size. `from_client` is true if it came from a client rather than
/// another node.
///
/// # Errors
///
/// etcd's "too many requests" or "server stopped". If `from_client` is true, also an error if this node's
/// clock is wrong, so that the client tries another node.
pub(super) fn admit_etcd(
    gateway: &Gateway,
    bytes: usize,
    from_client: bool,
) -> Result<RequestPermit, Status> {
    check_serving(gateway, from_client)?;
    gateway.admission().admit(bytes).map_err(to_etcd_status)
}

fn check_serving(gateway: &Gateway, from_client: bool) -> Result<(), Status> {
    if gateway.is_stopping() || gateway.node().refusal().is_some() {
        return Err(errors::stopped());
    }
    if from_client {
        gateway.check_clock().map_err(to_etcd_status)?;
    }
    Ok(())
}

/// Like [`admit_etcd`], but also waits for CPU time. Returns `None` for calls that are exempt or were admitted as part of
/// a stream.
pub(super) async fn admit_etcd_call(
    gateway: &Gateway,
    call: &Call,
    from_client: bool,
    deadline: Instant,
) -> Result<Option<RequestPermit>, Status> {
    match call {
        Call::Command(it) if matches!(it.operation, Some(command::Operation::LeaseRevoke(_))) => {
            check_serving(gateway, from_client).map(|()| None)
        }
        // A stream's later pages name the revision of its first.
        Call::Page(page) if page.revision != 0 => Ok(None),
        // The permission checks of renewals and revocations look up the lease.
        Call::Lease(query) if query.id != 0 => Ok(None),
        Call::Command(_) | Call::Range(_) | Call::Page(_) | Call::Lease(_) => {
            check_serving(gateway, from_client)?;
            let permit = gateway.admission().enter(call.encoded_len(), deadline).await;
            permit.map(Some).map_err(to_etcd_status)
        }
        Call::Keep(_) | Call::Look(_) => Ok(None),
    }
}

impl EtcdStore {
    /// Admits and serves a call, and records its metrics.
    ///
    /// # Errors
    ///
    /// A refusal, or a timeout if no replica served the call. A change whose response was lost may have been
    /// applied, so it is not retried.
    #[boxed_future]
    pub(crate) async fn call(&self, call: Call, deadline: Instant) -> Result<ReplicaReply, Status> {
        let Some((operation, level)) = labels(&call) else {
            return self.route_call(&call, deadline).await;
        };
        let arrived = Instant::now();
        let result = match admit_etcd_call(&self.gateway, &call, true, deadline).await {
            Ok(permit) => {
                let result = self.route_call(&call, deadline).await;
                permit.into_iter().for_each(|it| it.finish(deadline));
                result
            }
            Err(status) => Err(status),
        };
        let meters = self.gateway.meters();
        match &result {
            Ok(_) => meters.record_fixed_level(operation, level, arrived.elapsed()),
            Err(status) => meters.record_failure(operation, status.code()),
        }
        result
    }

    /// Counts a large range response against the node's memory limit until the client has received it.
    ///
    /// # Errors
    ///
    /// etcd's "too many requests", if earlier responses that clients have not read yet use up the limit.
    pub(super) fn reserve_range_response(
        &self,
        response: &mut RangeResponse,
    ) -> Result<(), Status> {
        let sizes = response.kvs.iter().map(|kv| kv.key.len() + kv.value.len());
        let bytes: usize = sizes.sum();
        let Some(first) = response.kvs.first_mut() else {
            return Ok(());
        };
        if bytes >= LARGE_RESPONSE_BYTES {
            let reservation = self.gateway.admission().reserve_response(bytes, Effect::None);
            let key: Bytes = std::mem::take(&mut first.key);
            first.key = with_guard(key, reservation.map_err(to_etcd_status)?);
        }
        Ok(())
    }
}

/// Converts a gateway error to a status. Uses etcd's message where there is one, because clients match on it.
pub(super) fn to_etcd_status(error: GatewayError) -> Status {
    let message = match &error {
        GatewayError::Overloaded { .. } | GatewayError::NoCpuTime => {
            errors::too_many_requests().message().to_owned()
        }
        GatewayError::Access(AccessError::Unauthenticated) => return errors::user_empty(),
        GatewayError::Access(AccessError::BadPassword) => return errors::auth_failed(),
        // The status details name the missing permission.
        GatewayError::Access(
            AccessError::PermissionDenied { .. } | AccessError::UnknownUser { .. },
        ) => PERMISSION_DENIED.to_owned(),
        GatewayError::Access(AccessError::BadSecret | AccessError::BadJwt { .. }) => {
            INVALID_TOKEN.to_owned()
        }
        other => format!("etcdserver: {other}"),
    };
    // Go clients take the message from the status details, if there are any.
    status_of(v1::Error { message, ..error.into() })
}

/// Returns the metric labels of a call, or `None` if it is trivial or part of another call.
fn labels(call: &Call) -> Option<(OperationLabel, LevelLabel)> {
    let range_level = |is_serializable| {
        if is_serializable { LevelLabel::STALE } else { LevelLabel::LINEARIZABLE }
    };
    Some(match call {
        Call::Range(range) => (OperationLabel::ETCD_RANGE, range_level(range.serializable)),
        Call::Page(range) => (OperationLabel::ETCD_PAGE, range_level(range.serializable)),
        Call::Keep(_) => (OperationLabel::ETCD_LEASE_KEEP_ALIVE, LevelLabel::LINEARIZABLE),
        Call::Lease(_) => (OperationLabel::ETCD_LEASE_SHOW, LevelLabel::LINEARIZABLE),
        Call::Command(command) => {
            let read = ReadOnlyTxn::from_command(command);
            (command_label(command)?, range_level(read.is_some_and(ReadOnlyTxn::is_serializable)))
        }
        Call::Look(_) => return None,
    })
}

fn command_label(command: &Command) -> Option<OperationLabel> {
    Some(match command.operation.as_ref()? {
        command::Operation::LeaseGrant(_) => OperationLabel::ETCD_LEASE_GRANT,
        command::Operation::LeaseRevoke(_) => OperationLabel::ETCD_LEASE_REVOKE,
        command::Operation::Etcd(change) => match change.request.as_ref()? {
            Change::Put(_) => OperationLabel::ETCD_PUT,
            Change::DeleteRange(_) => OperationLabel::ETCD_DELETE_RANGE,
            Change::Txn(_) => OperationLabel::ETCD_TXN,
            Change::Compact(_) => OperationLabel::ETCD_COMPACT,
        },
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn status_details_carry_the_etcd_message() {
        let details =
            tonic_types::Status::decode(to_etcd_status(AccessError::BadSecret.into()).details());
        assert_eq!(details.map(|details| details.message).as_deref(), Ok(INVALID_TOKEN));
    }
}
