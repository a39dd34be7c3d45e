//! etcd's errors, with the exact codes and messages that its clients match on.

use quorate_cluster::transport::CallError;
use quorate_gateway::request::errors::range::prefix_quota_message;
use quorate_raft::machine::etcd::{EtcdLimit, EtcdRefusal};
use tonic::{Code, Status};

/// Defines a constructor for each etcd error. Clients compare the messages, so they must not change.
macro_rules! errors {
    ($($name:ident: $code:ident $text:literal),+ $(,)?) => {
        $(
            #[doc = $text]
            pub(crate) fn $name() -> Status {
                Status::new(Code::$code, $text)
            }
        )+
    };
}

errors! {
    empty_key: InvalidArgument "etcdserver: key is not provided",
    key_not_found: InvalidArgument "etcdserver: key not found",
    value_provided: InvalidArgument "etcdserver: value is provided",
    lease_provided: InvalidArgument "etcdserver: lease is provided",
    too_many_operations: InvalidArgument "etcdserver: too many operations in txn request",
    duplicate_key: InvalidArgument "etcdserver: duplicate key given in txn request",
    bad_sort_option: InvalidArgument "etcdserver: invalid sort option",
    request_too_large: InvalidArgument "etcdserver: request is too large",
    compacted: OutOfRange "etcdserver: mvcc: required revision has been compacted",
    future_revision: OutOfRange "etcdserver: mvcc: required revision is a future revision",
    lease_not_found: NotFound "etcdserver: requested lease not found",
    lease_exists: FailedPrecondition "etcdserver: lease already exists",
    lease_ttl_too_large: OutOfRange "etcdserver: too large lease TTL",
    bad_leader_transferee: FailedPrecondition "etcdserver: bad leader transferee",
    not_leader: FailedPrecondition "etcdserver: not leader",
    no_leader: Unavailable "etcdserver: no leader",
    timed_out: Unavailable "etcdserver: request timed out",
    stopped: Unavailable "etcdserver: server stopped",
    too_many_requests: ResourceExhausted "etcdserver: too many requests",
    no_space: ResourceExhausted "etcdserver: mvcc: database space exceeded",
    corrupt: DataLoss "etcdserver: corrupt cluster",
    auth_failed: InvalidArgument "etcdserver: authentication failed, invalid user ID or password",
    user_empty: InvalidArgument "etcdserver: user name is empty",
    role_empty: InvalidArgument "etcdserver: role name is empty",
    no_permission_given: InvalidArgument "etcdserver: permission not given",
    bad_auth_management: InvalidArgument "etcdserver: invalid auth management",
    no_root_user: FailedPrecondition "etcdserver: root user does not exist",
    no_root_role: FailedPrecondition "etcdserver: root user does not have root role",
    user_exists: FailedPrecondition "etcdserver: user name already exists",
    user_not_found: FailedPrecondition "etcdserver: user name not found",
    role_exists: FailedPrecondition "etcdserver: role name already exists",
    role_not_found: FailedPrecondition "etcdserver: role name not found",
    role_not_granted: FailedPrecondition "etcdserver: role is not granted to the user",
    permission_not_granted: FailedPrecondition "etcdserver: permission is not granted to the role",
    auth_not_enabled: FailedPrecondition "etcdserver: authentication is not enabled",
}

/// Converts a refusal by the state machine to a status.
pub(crate) fn refusal_status(refusal: EtcdRefusal) -> Status {
    match refusal {
        EtcdRefusal::KeyNotFound => key_not_found(),
        EtcdRefusal::LeaseNotFound => lease_not_found(),
        EtcdRefusal::LeaseFull => Status::resource_exhausted(
            "etcdserver: too many keys attached to this lease; attach further keys to another lease",
        ),
        // Not etcd's "database space exceeded", which clients would take for a cluster alarm.
        EtcdRefusal::PrefixFull(full) => {
            Status::resource_exhausted(format!("etcdserver: {}", prefix_quota_message(&full)))
        }
        EtcdRefusal::OverLimit { limit, limit_bytes, is_applied } => {
            let subject = match limit {
                EtcdLimit::Read => "the data that the request reads",
                EtcdLimit::Response => "the response",
            };
            let effect =
                if is_applied { "its changes were applied" } else { "nothing was changed" };
            Status::out_of_range(format!(
                "etcdserver: {subject} exceeds the limit of {limit_bytes} bytes; {effect}; request fewer keys \
                 at a time"
            ))
        }
        EtcdRefusal::Compacted { .. } => compacted(),
        EtcdRefusal::Future { .. } => future_revision(),
    }
}

/// The response to a change cannot be delivered, for the reason `why`.
pub(crate) fn response_lost(why: &dyn std::fmt::Display) -> Status {
    Status::out_of_range(format!(
        "etcdserver: the request was executed and any changes were applied, but its response was dropped: {why}"
    ))
}

/// The error for a response that is too large to forward through a node without a replica.
pub(crate) fn too_large_to_forward(error: &CallError) -> Status {
    Status::resource_exhausted(format!(
        "etcdserver: {error}; request fewer keys at a time, or use a node that has a replica"
    ))
}
