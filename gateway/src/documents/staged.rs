//! The values that running rollouts have staged for a document. Their instances already use them, so a write must be
//! valid with them too. No I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_types::config_keys::config_dir;

/// The prefix of the keys in which rollouts of `prefix` stage their changes.
pub(super) fn staging_prefix(prefix: &str) -> String {
    let stem = prefix.strip_suffix('/').unwrap_or(prefix);
    format!("{}staged/", config_dir(stem.as_bytes()))
}

/// Applies the changes that `staged` has for `prefix` to `settings`. Both are by full key.
pub(super) fn apply_staged(
    prefix: &str,
    staged: &BTreeMap<Bytes, Bytes>,
    settings: &mut BTreeMap<Bytes, Bytes>,
) {
    let staging = staging_prefix(prefix);
    for (key, value) in staged {
        let Some(path) = key.strip_prefix(staging.as_bytes()) else { continue };
        // The rollout's ID, the kind of change, and the setting's name.
        let mut parts = path.splitn(3, |byte| *byte == b'/').skip(1);
        let (Some(kind), Some(name)) = (parts.next(), parts.next()) else { continue };
        let key = Bytes::from([prefix.as_bytes(), name].concat());
        match kind {
            b"put" => drop(settings.insert(key, value.clone())),
            b"delete" => drop(settings.remove(&key)),
            _ => {}
        }
    }
}
