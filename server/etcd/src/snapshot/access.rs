//! The users and roles of a snapshot, in the format of etcd's buckets `auth`, `authRoles` and `authUsers`.
//!
//! Passwords are omitted, because etcd verifies only bcrypt hashes. A user of the restored etcd authenticates
//! with a client certificate until a password is set.

use std::collections::BTreeMap;

use prost::Message;
use quorate_cluster::access::{Permission, ROLE_ROOT};
use quorate_cluster::catalog::CatalogView;
use quorate_proto::etcd::etcdserverpb as pb;

use crate::auth::grants::to_permission;

/// The rows of a bucket, by key.
pub(super) type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// etcd's `authpb.User` message. Field 2, the password hash, is empty and so matches no password.
#[derive(Clone, PartialEq, Message)]
struct SavedUser {
    #[prost(string, tag = "1")]
    name: String,
    /// Sorted, because etcd uses binary search.
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    options: Option<pb::UserAddOptions>,
}

/// etcd's `authpb.Role` message.
#[derive(Clone, PartialEq, Message)]
struct SavedRole {
    #[prost(string, tag = "1")]
    name: String,
    /// Sorted by key.
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<pb::Permission>,
}

/// The contents of the three buckets.
#[derive(Default)]
pub(super) struct SavedAccess {
    pub(super) settings: Rows,
    pub(super) roles: Rows,
    pub(super) users: Rows,
}

impl SavedAccess {
    /// Converts the users and their grants on `keyspace`. Only an administrator may list users, so for other
    /// callers the snapshot has the single user `root`.
    pub(super) fn new(catalog: &CatalogView, keyspace: &str, is_admin: bool) -> SavedAccess {
        let mut saved = SavedAccess::default();
        let Some(access) = &catalog.wire().access else {
            return saved;
        };
        let revision = access.changes.max(1).to_be_bytes();
        saved.settings = Rows::from([
            (b"authEnabled".to_vec(), vec![u8::from(access.enabled)]),
            (b"authRevision".to_vec(), revision.to_vec()),
        ]);
        if !is_admin {
            saved.add_user("root", vec![ROLE_ROOT.to_owned()]);
            return saved;
        }
        for role in &access.roles {
            let grants = role.grants.iter();
            let permissions = grants.filter_map(|grant| to_permission(keyspace, grant));
            saved.add_role(&role.name, permissions.collect());
        }
        for user in &access.users {
            let mut roles = user.roles.clone();
            // In etcd only this role can manage users. An administrator could take it in Quorate, too.
            let known = catalog.access().user(&user.name);
            if known.is_some_and(|known| known.has_global_permission(Permission::Admin)) {
                roles.push(ROLE_ROOT.to_owned());
            }
            saved.add_user(&user.name, roles);
        }
        saved
    }

    fn add_role(&mut self, name: &str, mut permissions: Vec<pb::Permission>) {
        permissions.sort_by(|one, other| one.key.cmp(&other.key));
        let role = SavedRole { name: name.to_owned(), permissions };
        self.roles.insert(name.into(), role.encode_to_vec());
    }

    fn add_user(&mut self, name: &str, mut roles: Vec<String>) {
        roles.sort();
        roles.dedup();
        if roles.iter().any(|role| role == ROLE_ROOT) {
            self.add_role(ROLE_ROOT, Vec::new());
        }
        let user = SavedUser {
            name: name.to_owned(),
            roles,
            // With `no_password`, etcd would never accept one.
            options: Some(pb::UserAddOptions { no_password: false }),
        };
        self.users.insert(name.into(), user.encode_to_vec());
    }
}
