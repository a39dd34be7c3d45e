//! Converts between etcd permissions and grants on the etcd keyspace.

use bytes::Bytes;
use quorate_cluster::access::ALL_KEYSPACES;
use quorate_cluster::access::keys::Keys;
use quorate_proto::etcd::etcdserverpb::{Permission, permission::Type};
use quorate_proto::v1::Grant;
use quorate_proto::v1::Permission::{Read, Write};
use quorate_types::prefix_end;

/// As a key, `\0` means the first key. As a range end, it means no upper bound.
const ZERO: Bytes = Bytes::from_static(&[0]);

/// Converts an etcd permission to a grant.
pub(super) fn to_grant(keyspace: &str, permission: Permission) -> Grant {
    let permissions = match Type::try_from(permission.perm_type) {
        Ok(Type::Read) => vec![Read.into()],
        Ok(Type::Write) => vec![Write.into()],
        Ok(Type::Readwrite) => vec![Read.into(), Write.into()],
        // A grant without permissions is rejected later.
        Err(_) => Vec::new(),
    };
    let Permission { key, range_end, .. } = permission;
    let (prefix, end) = match &range_end[..] {
        [] => (key.clone(), Some(Keys::One(key).bounds().1)),
        [0] if key == ZERO => (Bytes::new(), None),
        [0] => (key, Some(Bytes::new())),
        end if end == prefix_end(&key) => (key, None),
        _ => (key, Some(range_end)),
    };
    Grant { keyspace: keyspace.to_owned(), prefix, end, permissions }
}

/// Converts a grant to an etcd permission. Returns `None` if it allows neither reads nor writes in this
/// keyspace.
pub(crate) fn to_permission(keyspace: &str, grant: &Grant) -> Option<Permission> {
    if ![keyspace, ALL_KEYSPACES].contains(&&*grant.keyspace) {
        return None;
    }
    let has = |wanted| grant.permissions().any(|granted| granted == wanted);
    let kind = match (has(Read), has(Write)) {
        (true, true) => Type::Readwrite,
        (true, false) => Type::Read,
        (false, true) => Type::Write,
        (false, false) => return None,
    };
    let or_zero = |bound: Bytes| if bound.is_empty() { ZERO } else { bound };
    let (key, range_end) = match Keys::from_grant(grant) {
        Keys::One(key) => (key, Bytes::new()),
        keys @ (Keys::Prefix(_) | Keys::Interval(..)) => {
            let (start, end) = keys.bounds();
            (or_zero(start), or_zero(end))
        }
    };
    Some(Permission { perm_type: kind.into(), key, range_end })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_round_trip_through_grants() {
        for (key, end, keys) in [
            ("a", "", Keys::One("a".into())),
            ("a/", "a0", Keys::Prefix("a/".into())),
            ("a", "c", Keys::Interval("a".into(), "c".into())),
            ("a", "\0", Keys::Interval("a".into(), "".into())),
            ("\0", "\0", Keys::ALL),
        ] {
            let permission = Permission {
                perm_type: Type::Write.into(),
                key: key.into(),
                range_end: end.into(),
            };
            let grant = to_grant("etcd", permission.clone());
            assert_eq!(Keys::from_grant(&grant), keys);
            assert_eq!(to_permission("other", &grant), None);
            assert_eq!(to_permission("etcd", &grant), Some(permission));
        }
    }
}
