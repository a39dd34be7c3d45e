//! What every call and every page needs: the one table. A call that is missing here does not compile.

use quorate_cluster::access::Permission;
use quorate_proto::Rpc;

use crate::{console, monitoring};

/// What has to be so before a call reaches its service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Everybody may.
    Open,
    /// All users may, and see no more than they may.
    User,
    /// The permission for everything.
    Everything(Permission),
    /// The permission for the whole keyspace that etcd's clients see.
    EtcdKeyspace(Permission),
    /// What the request says it needs: its service asks for that first of all.
    Request,
}

/// What a call needs.
pub(crate) const fn rule(rpc: Rpc) -> Rule {
    use Permission::{Admin, Read};
    match rpc {
        Rpc::AccessLogin | Rpc::EtcdAuthAuthenticate => Rule::Open,

        Rpc::AdminStatus
        | Rpc::AdminAdvise
        | Rpc::AdminRing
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
        | Rpc::AdminDrainNode
        | Rpc::AdminRemoveNode
        | Rpc::AdminFinishUpgrade
        | Rpc::AdminCreateLink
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

/// Whether a call may go on for long, so that its right can go meanwhile.
pub(crate) const fn lasts(rpc: Rpc) -> bool {
    rpc.answers_with_stream() || matches!(rpc, Rpc::EtcdLockLock | Rpc::EtcdElectionCampaign)
}

/// Whether the door counts a call for its user's limits. Requests of `Kv` and `Lease` are counted one by
/// one. Keep-alives always pass, and so does the call that lifts a limit.
pub(crate) fn is_metered(rpc: Rpc) -> bool {
    let one_by_one = ["/quorate.v1.Kv/", "/quorate.v1.Lease/"];
    !one_by_one
        .iter()
        .any(|service| rpc.path().starts_with(service))
        && !matches!(rpc, Rpc::EtcdLeaseLeaseKeepAlive | Rpc::AccessChangeAccess)
}

/// Services that are not ours, by what their calls' paths begin with. gRPC's health service says as
/// much as `/readyz`.
const OTHERS: [(&str, Rule); 3] = [
    ("/grpc.health.v1.Health/", Rule::Open),
    ("/grpc.reflection.v1.ServerReflection/", Rule::User),
    ("/grpc.reflection.v1alpha.ServerReflection/", Rule::User),
];

/// What a call of another service needs; none: no such service is known.
pub(crate) fn rule_of_others(path: &str) -> Option<Rule> {
    let mut others = OTHERS.iter();
    let found = others.find(|(service, _)| path.starts_with(service));
    found.map(|(_, rule)| *rule)
}

/// Pages of the HTTP port, and what they need.
const PAGES: [(&str, Rule); 6] = [
    ("/healthz", Rule::Open),
    ("/readyz", Rule::Open),
    ("/metrics", Rule::User),
    (monitoring::RULES_PATH, Rule::User),
    (monitoring::DASHBOARD_PATH, Rule::User),
    ("/debug/ranges", Rule::Everything(Permission::Read)),
];

/// The same with those of the console.
fn pages() -> impl Iterator<Item = (&'static str, Rule)> {
    let files = console::FILE_PATHS.iter().map(|path| (*path, Rule::Open));
    PAGES.into_iter().chain(files).chain(console::DATA_PAGES)
}

/// What a page needs; what is no page is nobody's.
pub(crate) fn rule_of_page(path: &str) -> Rule {
    let found = pages().find(|(page, _)| *page == path);
    found.map_or(Rule::Everything(Permission::Admin), |(_, rule)| rule)
}

/// Every path that a node serves to plain HTTP, on its own port and on etcd's; of etcd's JSON gateway with
/// the service and the method that a path stands for.
pub fn http_paths() -> impl Iterator<Item = (String, Option<(&'static str, &'static str)>)> {
    let pages = pages().map(|(path, _)| (path.to_owned(), None));
    pages.chain(crate::etcd::paths_served())
}
