//! Why a replica did not serve a call, with errors as etcd statuses.

use quorate_gateway::routing::attempt::{self, ReplicaError};
use quorate_raft::{DiskFull, ProposeError, ReadError};
use quorate_storage::engine::EngineError;
use quorate_types::NodeId;
use tonic::Status;

use crate::errors;

/// The cases of [`attempt::AttemptError`] in a type of this crate, so that `?` can convert errors to it.
#[derive(Debug)]
pub(crate) enum Unserved {
    Elsewhere { hint: Option<NodeId> },
    NotNow(Status),
    Refused(Status),
    Unknown,
}

/// Lets the gateway, which classifies Raft errors, build them as etcd statuses.
struct EtcdError(Status);

impl ReplicaError for EtcdError {
    fn timed_out() -> EtcdError {
        EtcdError(errors::timed_out())
    }

    fn too_large(_: &ProposeError) -> EtcdError {
        EtcdError(errors::request_too_large())
    }

    fn disk_full(_: DiskFull) -> EtcdError {
        EtcdError(errors::no_space())
    }

    fn memory_full(_: usize) -> EtcdError {
        EtcdError(errors::too_many_requests())
    }
}

impl Unserved {
    fn classified(unserved: attempt::AttemptError<EtcdError>) -> Unserved {
        match unserved {
            attempt::AttemptError::Redirect { hint } => Unserved::Elsewhere { hint },
            attempt::AttemptError::Retryable(EtcdError(status)) => Unserved::NotNow(status),
            attempt::AttemptError::Rejected(EtcdError(status)) => Unserved::Refused(status),
            attempt::AttemptError::Unknown => Unserved::Unknown,
        }
    }
}

impl From<ReadError> for Unserved {
    fn from(error: ReadError) -> Self {
        Unserved::classified(error.into())
    }
}

impl From<ProposeError> for Unserved {
    fn from(error: ProposeError) -> Self {
        Unserved::classified(error.into())
    }
}

impl From<Status> for Unserved {
    fn from(status: Status) -> Self {
        Unserved::Refused(status)
    }
}

impl From<EngineError> for Unserved {
    fn from(error: EngineError) -> Self {
        Unserved::Refused(Status::data_loss(format!("etcdserver: {error}")))
    }
}
