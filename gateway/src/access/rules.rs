//! The single table of the permissions that each call needs. Omitting a call is a compile
//! error.

use quorate_cluster::access::Permission;
use quorate_proto::Rpc;

/// The condition that a call must meet before it reaches its service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// No authentication is needed.
    Open,
    /// Any authenticated user. The response is filtered by the user's permissions.
    User,
    /// This permission on everything.
    Everything(Permission),
    /// This permission on the whole keyspace that etcd clients use.
    EtcdKeyspace(Permission),
    /// The permissions depend on the request. The service checks them before doing anything else.
    Request,
}

/// Returns the rule for a call.
pub(crate) const fn rule(rpc: Rpc) -> Rule {
    use Permission::{Admin, Read};
    match rpc {
        Rpc::AccessLogin | Rpc::EtcdAuthAuthenticate => Rule::Open,

        Rpc::AdminStatus
        | Rpc::AdminAdvise
        | Rpc::AdminRing
        | Rpc::AdminSecretKeys
        | Rpc::AccessShowAccess
        | Rpc::EtcdClusterMemberList
        | Rpc::EtcdMaintenanceStatus
        | Rpc::EtcdAuthAuthStatus => Rule::User,

        Rpc::BackupSurvey
        | Rpc::BackupKeepHistory
        | Rpc::BackupSettle
        | Rpc::BackupReadRows
        | Rpc::AdminListLinks => Rule::Everything(Read),
        Rpc::BackupBeginRestore
        | Rpc::BackupLoadRows
        | Rpc::BackupEndRestore
        | Rpc::BackupRestoreUsers
        | Rpc::AdminReplaceNode
        | Rpc::AdminHandOver
        | Rpc::AdminMoveRange
        | Rpc::AdminRecoverRanges
        | Rpc::AdminPauseRebuilds
        | Rpc::AdminDrainNode
        | Rpc::AdminRemoveNode
        | Rpc::AdminFinishUpgrade
        | Rpc::AdminCreateLink
        | Rpc::AdminAlterLink
        | Rpc::AdminDropLink
        | Rpc::EtcdAuthAuthEnable
        | Rpc::EtcdAuthAuthDisable
        | Rpc::EtcdAuthUserAdd
        | Rpc::EtcdAuthUserList
        | Rpc::EtcdAuthUserDelete
        | Rpc::EtcdAuthUserChangePassword
        | Rpc::EtcdAuthUserGrantRole
        | Rpc::EtcdAuthUserRevokeRole
        | Rpc::EtcdAuthRoleAdd
        | Rpc::EtcdAuthRoleList
        | Rpc::EtcdAuthRoleDelete
        | Rpc::EtcdAuthRoleGrantPermission
        | Rpc::EtcdAuthRoleRevokePermission
        | Rpc::EtcdClusterMemberAdd
        | Rpc::EtcdClusterMemberRemove
        | Rpc::EtcdClusterMemberUpdate
        | Rpc::EtcdClusterMemberPromote
        | Rpc::EtcdMaintenanceDefragment
        | Rpc::EtcdMaintenanceMoveLeader
        | Rpc::EtcdMaintenanceDowngrade => Rule::Everything(Admin),

        Rpc::EtcdKVCompact => Rule::EtcdKeyspace(Admin),
        Rpc::EtcdLeaseLeaseLeases
        | Rpc::EtcdMaintenanceHash
        | Rpc::EtcdMaintenanceHashKV
        | Rpc::EtcdMaintenanceSnapshot => Rule::EtcdKeyspace(Read),

        Rpc::KvGet
        | Rpc::KvPut
        | Rpc::KvDelete
        | Rpc::KvScan
        | Rpc::KvQuery
        | Rpc::KvAggregate
        | Rpc::KvBatch
        | Rpc::KvCompareAndSet
        | Rpc::KvTouch
        | Rpc::KvTxn
        | Rpc::KvUpdate
        | Rpc::KvHistory
        | Rpc::KvOutcome
        | Rpc::KvAwaitConverged
        | Rpc::KvPipeline
        | Rpc::AdminCreateKeyspace
        | Rpc::AdminAlterKeyspace
        | Rpc::AdminDropKeyspace
        | Rpc::AdminListKeyspaces
        | Rpc::AdminCreateIndex
        | Rpc::AdminDropIndex
        | Rpc::AdminListIndexes
        | Rpc::AdminRanges
        | Rpc::AdminRepair
        | Rpc::AdminRewriteSecrets
        | Rpc::AdminExplain
        | Rpc::AdminSplitRange
        | Rpc::AdminMergeRange
        | Rpc::AdminLinkStep
        | Rpc::WatchWatch
        | Rpc::LeaseGrant
        | Rpc::LeaseKeepAlive
        | Rpc::LeaseRenew
        | Rpc::LeaseRevoke
        | Rpc::LeaseShow
        | Rpc::AccessChangeAccess
        | Rpc::AccessCreateToken
        | Rpc::EtcdAuthUserGet
        | Rpc::EtcdAuthRoleGet
        | Rpc::EtcdKVRange
        | Rpc::EtcdKVRangeStream
        | Rpc::EtcdKVPut
        | Rpc::EtcdKVDeleteRange
        | Rpc::EtcdKVTxn
        | Rpc::EtcdWatchWatch
        | Rpc::EtcdLeaseLeaseGrant
        | Rpc::EtcdLeaseLeaseRevoke
        | Rpc::EtcdLeaseLeaseKeepAlive
        | Rpc::EtcdLeaseLeaseTimeToLive
        | Rpc::EtcdMaintenanceAlarm
        | Rpc::EtcdLockLock
        | Rpc::EtcdLockUnlock
        | Rpc::EtcdElectionCampaign
        | Rpc::EtcdElectionProclaim
        | Rpc::EtcdElectionLeader
        | Rpc::EtcdElectionObserve
        | Rpc::EtcdElectionResign => Rule::Request,
    }
}

/// Whether a call can run for a long time, during which its permissions may be revoked.
pub(crate) const fn is_long_running(rpc: Rpc) -> bool {
    rpc.answers_with_stream() || matches!(rpc, Rpc::EtcdLockLock | Rpc::EtcdElectionCampaign)
}

/// Whether the auth middleware counts a call toward the user's limits. `Kv` and `Lease` requests are counted
/// individually instead. Keep-alives are exempt, and so is the call that can lift a limit.
pub(crate) fn is_metered(rpc: Rpc) -> bool {
    let metered_per_request = ["/quorate.v1.Kv/", "/quorate.v1.Lease/"];
    !metered_per_request.iter().any(|service| rpc.path().starts_with(service))
        && !matches!(rpc, Rpc::EtcdLeaseLeaseKeepAlive | Rpc::AccessChangeAccess)
}

/// Rules for standard gRPC services, by path prefix. The health service reveals no more than `/readyz`.
const STANDARD_SERVICES: [(&str, Rule); 3] = [
    ("/grpc.health.v1.Health/", Rule::Open),
    ("/grpc.reflection.v1.ServerReflection/", Rule::User),
    ("/grpc.reflection.v1alpha.ServerReflection/", Rule::User),
];

/// Returns the rule for a call of a standard gRPC service, or `None` if the service is unknown.
pub(crate) fn standard_service_rule(path: &str) -> Option<Rule> {
    let mut services = STANDARD_SERVICES.iter();
    let found = services.find(|(service, _)| path.starts_with(service));
    found.map(|(_, rule)| *rule)
}
