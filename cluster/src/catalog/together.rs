//! Key colocation: keys that are equal up to the first occurrence of their keyspace's separator
//! stay in one range, so that a transaction among them remains one entry in one log. Works on
//! encoded keys; no I/O.

use bytes::Bytes;
use quorate_proto::internal as wire;
use quorate_types::{KeyInterval, Partitioning, prefix_end};

use crate::catalog::CatalogError;
use crate::catalog::splits::{can_change, refused};
use crate::catalog::version::{ClusterVersion, all_know};

/// From this cluster version on, no node splits between colocated keys.
const TOGETHER_VERSION: ClusterVersion = ClusterVersion(5);
const SEPARATOR_MAX_BYTES: usize = 16;

/// The common prefix of the colocated keys that a split at `at` would separate, if any.
fn parted<'a>(separator: &str, at: &'a [u8]) -> Option<&'a [u8]> {
    if separator.is_empty() {
        return None;
    }
    let shortest = Partitioning::Ordered.prefix_bytes() + separator.len();
    let mut beginnings = (shortest..at.len()).map(|length| &at[..length]);
    beginnings.find(|beginning| beginning.ends_with(separator.as_bytes()))
}

fn shown(key: &[u8]) -> impl std::fmt::Display {
    key[Partitioning::Ordered.prefix_bytes()..].escape_ascii()
}

/// Rejects a split between colocated keys.
pub(crate) fn check_cut(separator: &str, at: &[u8]) -> Result<(), CatalogError> {
    let Some(prefix) = parted(separator, at).map(shown) else {
        return Ok(());
    };
    Err(refused(format!(
        "keys with prefix `{prefix}` must stay together; split at `{prefix}` instead"
    )))
}

/// The split key to use for `wanted`: that key, or the start or end of its colocated group. `None`
/// if the whole range is one group.
pub fn cut_near(separator: &str, range: &KeyInterval, wanted: &[u8]) -> Option<Bytes> {
    let Some(prefix) = parted(separator, wanted) else {
        return Some(Bytes::copy_from_slice(wanted));
    };
    let mut borders = [Bytes::copy_from_slice(prefix), prefix_end(prefix)].into_iter();
    borders.find(|at| *at > range.start && (range.end.is_empty() || *at < range.end))
}

/// Sets a keyspace's separator in a catalog that is being changed. An empty separator removes it.
///
/// # Errors
/// [`CatalogError::Refused`]: its ranges cannot be split, or are already split between such keys.
pub fn set_together(
    next: &mut wire::Catalog,
    name: &str,
    separator: &str,
) -> Result<(), CatalogError> {
    all_know(next, TOGETHER_VERSION, "key colocation")?;
    if separator.len() > SEPARATOR_MAX_BYTES {
        return Err(refused(format!(
            "a separator must not exceed {SEPARATOR_MAX_BYTES} bytes"
        )));
    }
    let keyspace = next.keyspaces.iter_mut().find(|known| known.name == name);
    let keyspace = keyspace.ok_or_else(|| CatalogError::KeyspaceMissing(name.to_owned()))?;
    if !separator.is_empty() {
        can_change(keyspace, "split at a separator")?;
    }
    let mut ranges = next
        .ranges
        .iter()
        .filter(|range| range.keyspace == keyspace.id);
    if let Some(range) = ranges.find(|range| parted(separator, &range.start).is_some()) {
        let at = shown(&range.start);
        return Err(refused(format!(
            "a range boundary separates such keys; first run `quorate range merge {at}`"
        )));
    }
    separator.clone_into(&mut keyspace.together);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_goes_to_a_border_of_the_keys_that_stay_together() {
        // The keyspace ID is not part of the user key, even if it contains the separator.
        let key = |text: &str| Bytes::from(format!("\0\0\0/{text}"));
        for (separator, start, end, wanted, expected) in [
            ("", "", "z", "b/7", Some("b/7")),
            ("/", "", "z", "b", Some("b")),
            ("/", "", "z", "b/", Some("b/")),
            ("/", "", "z", "b/7/x", Some("b/")),
            ("::", "", "z", "a:b::7", Some("a:b::")),
            ("/", "b/", "z", "b/7", Some("b0")),
            ("/", "b/", "b0", "b/7", None),
        ] {
            let found = cut_near(
                separator,
                &KeyInterval::new(key(start), key(end)),
                &key(wanted),
            );
            assert_eq!(found, expected.map(key), "{wanted}");
            assert_eq!(
                check_cut(separator, &key(wanted)).is_ok(),
                expected == Some(wanted)
            );
        }
    }
}
