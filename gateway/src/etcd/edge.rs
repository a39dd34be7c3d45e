//! The edge of etcd's port: what a node takes on for etcd's clients, within the same limits as for
//! Quorate's own, and what is counted of it.
//!
//! A stream of many pages is admitted once, as a whole: nobody breaks it off half-way. Keep-alives
//! always pass: a lease that ends because its node is busy makes more work, not less.

use bytes::Bytes;
use quorate_cluster::access::view::Refusal;
use quorate_proto::etcd::etcdserverpb::RangeResponse;
use quorate_proto::internal::etcd_call::Call;
use quorate_proto::internal::etcd_command::Request as Change;
use quorate_proto::internal::{Command, command};
use quorate_proto::v1;
use quorate_types::Effect;
use tokio::time::Instant;
use tonic::Status;

use super::{Answered, EtcdStore, errors};
use crate::gateway::{Gateway, LARGE_ANSWER_BYTES};
use crate::metrics::{LevelLabel, OperationLabel};
use crate::request::admission::Admitted;
use crate::request::errors::{GatewayError, status_of};
use crate::request::response::held;

/// As etcd has it: its clients compare the whole text.
const PERMISSION_DENIED: &str = "etcdserver: permission denied";
/// As above.
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

impl Gateway {
    /// Room for a call of etcd's clients of that many bytes.
    ///
    /// # Errors
    ///
    /// As etcd's: too many requests, or a node that is stopping. Where a client asked `here`: that
    /// this node's clock is wrong, and another one should be asked.
    pub(super) fn admit_etcd(&self, bytes: usize, here: bool) -> Result<Admitted, Status> {
        if self.is_stopping() {
            return Err(errors::stopped());
        }
        if here {
            self.clock_is_near().map_err(refused)?;
        }
        self.admission().admit(bytes).map_err(refused)
    }

    /// The same for what may have been admitted before, or always passes.
    pub(super) fn admit_etcd_call(
        &self,
        call: &Call,
        here: bool,
    ) -> Result<Option<Admitted>, Status> {
        match call {
            Call::Command(_) | Call::Range(_) | Call::Lease(_) => {
                self.admit_etcd(call.encoded_len(), here).map(Some)
            }
            Call::Page(_) | Call::Keep(_) | Call::Look(_) => Ok(None),
        }
    }
}

impl EtcdStore {
    /// Admits, serves and counts a call.
    ///
    /// # Errors
    ///
    /// What was refused; or, once the time is up, that nobody served it. A change whose answer was
    /// lost may have been done: it is not tried again.
    pub(crate) async fn call(&self, call: Call, deadline: Instant) -> Result<Answered, Status> {
        let Some((operation, level)) = labels(&call) else {
            return self.ask(call, deadline).await;
        };
        let arrived = Instant::now();
        let result = match self.gateway.admit_etcd_call(&call, true) {
            Ok(_admitted) => self.ask(call, deadline).await,
            Err(status) => Err(status),
        };
        let meters = self.gateway.meters();
        match &result {
            Ok(_) => meters.took(operation, level, arrived.elapsed()),
            Err(status) => meters.failed(operation, status.code()),
        }
        result
    }

    /// Finds room for a large range until its reader has taken it.
    ///
    /// # Errors
    ///
    /// As etcd's, too many requests: clients have not taken what was answered before.
    pub(super) fn make_room(&self, response: &mut RangeResponse) -> Result<(), Status> {
        let sizes = response.kvs.iter().map(|kv| kv.key.len() + kv.value.len());
        let bytes: usize = sizes.sum();
        let Some(first) = response.kvs.first_mut() else {
            return Ok(());
        };
        if bytes >= LARGE_ANSWER_BYTES {
            let room = self.gateway.admission().answer(bytes, Effect::None);
            let key: Bytes = std::mem::take(&mut first.key);
            first.key = held(key, room.map_err(refused)?);
        }
        Ok(())
    }
}

/// A refusal of the node's, in etcd's words where it has some: clients know them.
pub(super) fn refused(error: GatewayError) -> Status {
    let words = match &error {
        GatewayError::Overloaded { .. } => errors::too_many_requests().message().to_owned(),
        GatewayError::Access(Refusal::Unknown) => return errors::user_empty(),
        GatewayError::Access(Refusal::BadPassword) => return errors::auth_failed(),
        // The details say what is missing.
        GatewayError::Access(Refusal::Missing { .. } | Refusal::NoUser { .. }) => {
            PERMISSION_DENIED.to_owned()
        }
        GatewayError::Access(Refusal::BadSecret | Refusal::BadJwt { .. }) => {
            INVALID_TOKEN.to_owned()
        }
        other => format!("etcdserver: {other}"),
    };
    // Go's clients take the words from the details, where there are some.
    status_of(v1::Error {
        message: words,
        ..error.into()
    })
}

/// What a call is counted as; none: it is not worth it, or part of another.
fn labels(call: &Call) -> Option<(OperationLabel, LevelLabel)> {
    let of_range = |is_serializable| {
        if is_serializable {
            LevelLabel::STALE
        } else {
            LevelLabel::LINEARIZABLE
        }
    };
    Some(match call {
        Call::Range(range) => (OperationLabel::ETCD_RANGE, of_range(range.serializable)),
        Call::Page(range) => (OperationLabel::ETCD_PAGE, of_range(range.serializable)),
        Call::Keep(_) => (
            OperationLabel::ETCD_LEASE_KEEP_ALIVE,
            LevelLabel::LINEARIZABLE,
        ),
        Call::Lease(_) => (OperationLabel::ETCD_LEASE_SHOW, LevelLabel::LINEARIZABLE),
        Call::Command(command) => (changed(command)?, LevelLabel::LINEARIZABLE),
        Call::Look(_) => return None,
    })
}

fn changed(command: &Command) -> Option<OperationLabel> {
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
    fn the_details_of_a_refusal_have_etcds_words_too() {
        let details = tonic_types::Status::decode(refused(Refusal::BadSecret.into()).details());
        assert_eq!(
            details.map(|details| details.message).as_deref(),
            Ok(INVALID_TOKEN)
        );
    }
}
