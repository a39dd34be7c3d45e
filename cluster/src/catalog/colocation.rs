//! Key colocation: keys that are equal up to the first occurrence of their keyspace's separator
//! stay in one range, so that a transaction among them remains one entry in one log. Works on
//! encoded keys; no I/O.

use bytes::Bytes;
use quorate_proto::internal as wire;
use quorate_types::{KeyInterval, Partitioning, prefix_end};

use crate::catalog::CatalogError;
use crate::catalog::splits::refused;

const SEPARATOR_MAX_BYTES: usize = 16;

/// The common prefix of the colocated keys that a split at `at` would separate, if any.
fn separated_prefix<'a>(separator: &str, at: &'a [u8]) -> Option<&'a [u8]> {
    if separator.is_empty() {
        return None;
    }
    let shortest = Partitioning::Ordered.prefix_bytes() + separator.len();
    let mut prefixes = (shortest..at.len()).map(|length| &at[..length]);
    prefixes.find(|prefix| prefix.ends_with(separator.as_bytes()))
}

fn display_key(key: &[u8]) -> impl std::fmt::Display {
    key[Partitioning::Ordered.prefix_bytes()..].escape_ascii()
}

/// Rejects a split between colocated keys.
pub(crate) fn check_split_key(separator: &str, at: &[u8]) -> Result<(), CatalogError> {
    let Some(prefix) = separated_prefix(separator, at).map(display_key) else {
        return Ok(());
    };
    Err(refused(format!(
        "keys with prefix `{prefix}` must stay together; split at `{prefix}` instead"
    )))
}

/// The split key to use for `wanted`: that key, or the start or end of its colocated group. `None`
/// if the whole range is one group.
pub fn nearest_split_key(separator: &str, range: &KeyInterval, wanted: &[u8]) -> Option<Bytes> {
    let Some(prefix) = separated_prefix(separator, wanted) else {
        return Some(Bytes::copy_from_slice(wanted));
    };
    let mut boundaries = [Bytes::copy_from_slice(prefix), prefix_end(prefix)].into_iter();
    boundaries.find(|at| *at > range.start && (range.end.is_empty() || *at < range.end))
}

/// Sets a keyspace's separator in a catalog that is being changed. An empty separator removes it.
///
/// # Errors
/// [`CatalogError::Refused`]: the separator is too long, or a range boundary lies between such keys.
pub fn set_colocation(
    next: &mut wire::Catalog,
    name: &str,
    separator: &str,
) -> Result<(), CatalogError> {
    if separator.len() > SEPARATOR_MAX_BYTES {
        return Err(refused(format!("a separator must not exceed {SEPARATOR_MAX_BYTES} bytes")));
    }
    let keyspace = next.keyspaces.iter_mut().find(|known| known.name == name);
    let keyspace = keyspace.ok_or_else(|| CatalogError::KeyspaceMissing(name.to_owned()))?;
    let mut ranges = next.ranges.iter().filter(|range| range.keyspace == keyspace.id);
    if let Some(range) = ranges.find(|range| separated_prefix(separator, &range.start).is_some()) {
        let at = display_key(&range.start);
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
    fn split_key_moves_to_a_colocation_boundary() {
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
            let found =
                nearest_split_key(separator, &KeyInterval::new(key(start), key(end)), &key(wanted));
            assert_eq!(found, expected.map(key), "{wanted}");
            assert_eq!(check_split_key(separator, &key(wanted)).is_ok(), expected == Some(wanted));
        }
    }
}
