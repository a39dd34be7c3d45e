//! Maps the HTTP paths of etcd's JSON API to gRPC methods. etcd defines the paths, and they cannot be derived
//! from the method names.

/// The result of looking up a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Path {
    /// A service name and a method name. Not all of these methods are supported.
    Method(&'static str, &'static str),
    /// A path under `/v3/` that matches no call.
    Unknown,
    /// A path outside `/v3/`.
    None,
}

/// The prefix of all API paths.
const API: &str = "/v3/";

const PATHS: &[(&str, &str, &str)] = &[
    ("kv/range", "etcdserverpb.KV", "Range"),
    ("kv/put", "etcdserverpb.KV", "Put"),
    ("kv/deleterange", "etcdserverpb.KV", "DeleteRange"),
    ("kv/txn", "etcdserverpb.KV", "Txn"),
    ("kv/compaction", "etcdserverpb.KV", "Compact"),
    ("watch", "etcdserverpb.Watch", "Watch"),
    ("lease/grant", "etcdserverpb.Lease", "LeaseGrant"),
    ("lease/revoke", "etcdserverpb.Lease", "LeaseRevoke"),
    ("kv/lease/revoke", "etcdserverpb.Lease", "LeaseRevoke"),
    ("lease/keepalive", "etcdserverpb.Lease", "LeaseKeepAlive"),
    ("lease/timetolive", "etcdserverpb.Lease", "LeaseTimeToLive"),
    ("kv/lease/timetolive", "etcdserverpb.Lease", "LeaseTimeToLive"),
    ("lease/leases", "etcdserverpb.Lease", "LeaseLeases"),
    ("kv/lease/leases", "etcdserverpb.Lease", "LeaseLeases"),
    ("cluster/member/add", "etcdserverpb.Cluster", "MemberAdd"),
    ("cluster/member/remove", "etcdserverpb.Cluster", "MemberRemove"),
    ("cluster/member/update", "etcdserverpb.Cluster", "MemberUpdate"),
    ("cluster/member/list", "etcdserverpb.Cluster", "MemberList"),
    ("cluster/member/promote", "etcdserverpb.Cluster", "MemberPromote"),
    ("maintenance/alarm", "etcdserverpb.Maintenance", "Alarm"),
    ("maintenance/status", "etcdserverpb.Maintenance", "Status"),
    ("maintenance/defragment", "etcdserverpb.Maintenance", "Defragment"),
    ("maintenance/hash", "etcdserverpb.Maintenance", "Hash"),
    ("maintenance/hashkv", "etcdserverpb.Maintenance", "HashKV"),
    ("maintenance/snapshot", "etcdserverpb.Maintenance", "Snapshot"),
    ("maintenance/transfer-leadership", "etcdserverpb.Maintenance", "MoveLeader"),
    ("maintenance/downgrade", "etcdserverpb.Maintenance", "Downgrade"),
    ("auth/status", "etcdserverpb.Auth", "AuthStatus"),
    ("auth/enable", "etcdserverpb.Auth", "AuthEnable"),
    ("auth/disable", "etcdserverpb.Auth", "AuthDisable"),
    ("auth/authenticate", "etcdserverpb.Auth", "Authenticate"),
    ("auth/user/add", "etcdserverpb.Auth", "UserAdd"),
    ("auth/user/get", "etcdserverpb.Auth", "UserGet"),
    ("auth/user/list", "etcdserverpb.Auth", "UserList"),
    ("auth/user/delete", "etcdserverpb.Auth", "UserDelete"),
    ("auth/user/changepw", "etcdserverpb.Auth", "UserChangePassword"),
    ("auth/user/grant", "etcdserverpb.Auth", "UserGrantRole"),
    ("auth/user/revoke", "etcdserverpb.Auth", "UserRevokeRole"),
    ("auth/role/add", "etcdserverpb.Auth", "RoleAdd"),
    ("auth/role/get", "etcdserverpb.Auth", "RoleGet"),
    ("auth/role/list", "etcdserverpb.Auth", "RoleList"),
    ("auth/role/delete", "etcdserverpb.Auth", "RoleDelete"),
    ("auth/role/grant", "etcdserverpb.Auth", "RoleGrantPermission"),
    ("auth/role/revoke", "etcdserverpb.Auth", "RoleRevokePermission"),
    ("lock/lock", "v3lockpb.Lock", "Lock"),
    ("lock/unlock", "v3lockpb.Lock", "Unlock"),
    ("election/campaign", "v3electionpb.Election", "Campaign"),
    ("election/proclaim", "v3electionpb.Election", "Proclaim"),
    ("election/leader", "v3electionpb.Election", "Leader"),
    ("election/observe", "v3electionpb.Election", "Observe"),
    ("election/resign", "v3electionpb.Election", "Resign"),
];

/// Returns all paths, each with its service and method.
pub(super) fn all() -> impl Iterator<Item = (String, Option<(&'static str, &'static str)>)> {
    let paths = PATHS.iter();
    paths.map(|(path, service, method)| (format!("{API}{path}"), Some((*service, *method))))
}

/// Looks up a path.
pub(super) fn find(path: &str) -> Path {
    let Some(call) = path.strip_prefix(API) else {
        return Path::None;
    };
    let found = PATHS.iter().find(|(path, ..)| *path == call);
    found.map_or(Path::Unknown, |(_, service, method)| Path::Method(service, method))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use prost_reflect::DescriptorPool;
    use quorate_proto::ETCD_DESCRIPTOR_SET;

    use super::*;

    /// The only call without a path. etcd has none for it either.
    const WITHOUT_PATH: &str = "RangeStream";

    #[test]
    fn every_call_has_a_path() {
        let pool = DescriptorPool::decode(ETCD_DESCRIPTOR_SET).unwrap();
        let services: Vec<_> = pool.services().collect();
        let methods = services.iter().flat_map(|service| service.methods());
        let mut served = 0;
        for method in methods.filter(|method| method.name() != WITHOUT_PATH) {
            let service = method.parent_service().full_name().to_owned();
            let matching =
                PATHS.iter().filter(|(_, at, name)| (*at, *name) == (&service[..], method.name()));
            let paths = matching.count();
            assert!(paths > 0, "{} has no path", method.full_name());
            served += paths;
        }
        assert_eq!(served, PATHS.len());
    }

    #[test]
    fn paths_must_match_exactly() {
        assert_eq!(find("/v3/kv/put"), Path::Method("etcdserverpb.KV", "Put"));
        for unknown in ["/v3/", "/v3/kv", "/v3/kv/put/", "/v3/kv/puts"] {
            assert_eq!(find(unknown), Path::Unknown, "{unknown}");
        }
        for none in ["/", "/v3", "/v3beta/kv/put", "/kv/put"] {
            assert_eq!(find(none), Path::None, "{none}");
        }
    }
}
