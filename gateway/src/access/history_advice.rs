//! The advice for a refused request on the history of a configuration. A history holds every value under its
//! prefix, so a grant on its reserved keys would give away more than it shows. The advice names the prefix instead.

use bytes::Bytes;
use quorate_cluster::access::Permission;
use quorate_cluster::access::advice::grant_advice;
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::{AccessError, Requirement};
use quorate_types::RESERVED_PREFIX;
use quorate_types::config_keys::{
    CONFIG_FOLDERS, config_folders, is_instance_key, owner_of_key_dir, unescape,
};

/// Restates the refusal of `need` in terms of the user's keys, if it concerns a history.
pub(super) fn name_owner(mut error: AccessError, need: &Requirement<'_>) -> AccessError {
    if let Requirement::Keys(keyspace, keys, permission) = need
        && let AccessError::PermissionDenied { resource, advice, .. } = &mut error
        && let Some(owner) = owner_of_history(keys, *permission)
    {
        *resource = format!("the configuration history of {owner} in keyspace `{keyspace}`");
        *advice = grant_advice(&Requirement::Keys(keyspace.clone(), owner, *permission)).into();
    }
    error
}

/// The user's keys on which a grant also covers `keys`. `None` if `keys` are not part of a history.
fn owner_of_history(keys: &Keys, permission: Permission) -> Option<Keys> {
    let (start, _) = keys.bounds();
    let is_history = start.starts_with(RESERVED_PREFIX.as_bytes())
        && keys.overlaps_prefix(&Bytes::from_static(CONFIG_FOLDERS.as_bytes()));
    // An instance must be able to write its report without the right to change the configuration.
    let is_report = matches!(permission, Permission::Write) && is_instance_key(&start);
    if !is_history || is_report {
        return None;
    }
    let prefix = owner_of_key_dir(&start).or_else(|| prefix_of_dir(&start)).unwrap_or_default();
    let dirs: Vec<Keys> = config_folders(&prefix).into_iter().map(Keys::Prefix).collect();
    Some(if keys.is_covered_by(dirs.iter()) { Keys::Prefix(prefix) } else { Keys::ALL })
}

/// The prefix that the directory of a reserved key, or the start of a directory's name, stands for.
fn prefix_of_dir(key: &[u8]) -> Option<Bytes> {
    let path = String::from_utf8_lossy(key.strip_prefix(CONFIG_FOLDERS.as_bytes())?);
    unescape(path.split_inclusive('/').next()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_belongs_to_the_keys_of_its_prefix() {
        for (path, permission, expected) in [
            ("h/head", Permission::Read, Some("h/")),
            ("h%2Fbase/content/", Permission::Write, Some("h/base/")),
            ("h%2F", Permission::Read, Some("h/")),
            ("flags%2Fa%/head", Permission::Read, Some("flags/a")),
            ("%/head", Permission::Read, Some("")),
            ("", Permission::Read, Some("")),
            ("h/instance/", Permission::Read, Some("h/")),
            ("h/instance/7", Permission::Write, None),
        ] {
            let keys = Keys::Prefix(Bytes::from(format!("{CONFIG_FOLDERS}{path}")));
            let expected = expected.map(|prefix| Keys::Prefix(Bytes::from(prefix)));
            assert_eq!(owner_of_history(&keys, permission), expected, "{path}");
        }
        assert_eq!(owner_of_history(&Keys::ALL, Permission::Read), None);
    }
}
