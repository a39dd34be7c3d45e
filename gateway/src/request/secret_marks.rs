//! Which keys of a keyspace are secret, and which keyspaces can have secrets. No I/O.
//!
//! A mark is an entry of the keyspace's `schemas` option under a reserved prefix, where no schema applies.
//! Backups and restores therefore preserve it. `quorate_client::secrets` writes marks.

use quorate_cluster::catalog::{CatalogError, CatalogView};
use quorate_proto::internal::Catalog;
use quorate_types::config_keys::{CONFIG_FOLDERS, DOCUMENT_SCHEMA_PREFIX, escape};
use quorate_types::{Api, KeyspaceOptions, Mode, RESERVED_PREFIX, prefix_end};

/// Precedes the marked prefix in the name of a mark.
const MARK_PREFIX: &str = ".quorate/secret/";

/// Whether an entry of the `schemas` option is a mark.
pub fn is_mark(name: &str) -> bool {
    name.starts_with(MARK_PREFIX)
}

/// The key prefix that an entry of the `schemas` option applies to.
pub fn affected_prefix(name: &str) -> &str {
    name.strip_prefix(MARK_PREFIX).or(name.strip_prefix(DOCUMENT_SCHEMA_PREFIX)).unwrap_or(name)
}

/// The prefixes that are marked secret.
pub fn marks(options: &KeyspaceOptions) -> impl Iterator<Item = &str> {
    options.schemas.keys().filter_map(|name| name.strip_prefix(MARK_PREFIX))
}

/// Whether a key's value is stored encrypted: it has a marked prefix, or belongs to the history of a
/// configuration that overlaps one. The records of steps, rollouts and instances hold no values.
pub fn is_secret(options: &KeyspaceOptions, key: &[u8]) -> bool {
    let Some(path) = key.strip_prefix(CONFIG_FOLDERS.as_bytes()) else {
        return !key.starts_with(RESERVED_PREFIX.as_bytes())
            && marks(options).any(|mark| key.starts_with(mark.as_bytes()));
    };
    let path = String::from_utf8_lossy(path);
    let (directory, name) = path.split_once('/').unwrap_or_default();
    let configuration = match directory {
        "%" => String::new(),
        _ => format!("{directory}%2F"),
    };
    !["head", "rollout"].contains(&name)
        && !name.starts_with("instance/")
        && !name.starts_with("step/")
        && !name.starts_with("failed/")
        && marks(options).any(|mark| prefixes_overlap(&configuration, &escape(mark.as_bytes())))
}

/// Whether an interval of keys may contain secrets. An empty `end` is unbounded.
pub(crate) fn has_secrets_between(options: &KeyspaceOptions, start: &[u8], end: &[u8]) -> bool {
    marks(options).flat_map(|mark| [mark, CONFIG_FOLDERS]).any(|prefix| {
        let limit = prefix_end(prefix.as_bytes());
        (end.is_empty() || prefix.as_bytes() < end) && (limit.is_empty() || start < &limit[..])
    })
}

fn prefixes_overlap(first: &str, second: &str) -> bool {
    first.starts_with(second) || second.starts_with(first)
}

/// Returns the next catalog, if the keyspace `name` in it can protect its secrets.
///
/// # Errors
///
/// [`CatalogError::Field`]: the keyspace's mode, API or indexes do not work with encrypted ones.
pub fn check_secrets(next: Catalog, name: &str) -> Result<Catalog, CatalogError> {
    let view = CatalogView::new(next.clone())?;
    let Some(keyspace) = view.keyspace(name) else {
        return Ok(next);
    };
    let options = &keyspace.options;
    for mark in marks(options) {
        let mut indexes = keyspace.indexes.iter().map(|index| &index.descriptor);
        let reason = if options.api == Api::Etcd || options.mode == Mode::Eventual {
            "only strong and mixed keyspaces with the native API can have secrets".to_owned()
        } else if let Some(index) = indexes.find(|index| prefixes_overlap(&index.prefix, mark)) {
            format!(
                "index `{}` would cover the secret prefix `{mark}`; create it with a --prefix that excludes the secrets",
                index.name
            )
        } else {
            continue;
        };
        return Err(CatalogError::Field { field: "secrets", reason });
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_covers_the_histories_of_overlapping_configurations() {
        let options = KeyspaceOptions {
            schemas: [(format!("{MARK_PREFIX}app/db/"), "{}".to_owned())].into(),
            ..KeyspaceOptions::default()
        };
        let covers = |path| is_secret(&options, format!("{CONFIG_FOLDERS}{path}").as_bytes());
        for path in ["%/content/1", "app/content/1", "app%2Fdb/other", "app%2Fdb%2Fa/content/1"] {
            assert!(covers(path), "{path}");
        }
        for path in ["app/head", "app/step/1", "ap/content/1", "app%2Fweb/content/1"] {
            assert!(!covers(path), "{path}");
        }
    }
}
