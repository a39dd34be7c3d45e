//! Keys that stay in one range: those that are the same up to the first separator of their keyspace, so
//! that transactions among them remain one entry of one log. Plain code over encoded keys.

use bytes::Bytes;
use quorate_proto::internal as wire;
use quorate_types::{KeyInterval, Partitioning, prefix_end};

use crate::catalog::CatalogError;
use crate::splits::{can_change, refused};
use crate::version::{ClusterVersion, all_know};

/// From this version of the cluster on no node cuts between such keys.
const TOGETHER_VERSION: ClusterVersion = ClusterVersion(5);
const SEPARATOR_MAX_BYTES: usize = 16;

/// What the keys begin with that a cut at this key would part; none: it parts none.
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

/// Refuses a cut between keys that stay together.
pub(crate) fn check_cut(separator: &str, at: &[u8]) -> Result<(), CatalogError> {
    let Some(prefix) = parted(separator, at).map(shown) else {
        return Ok(());
    };
    Err(refused(format!(
        "keys that begin with `{prefix}` stay together: cut at `{prefix}`"
    )))
}

/// Where to cut a range in place of a key: there, or before or behind the keys that it stays with. None:
/// all of the range stays together.
pub fn cut_near(separator: &str, range: &KeyInterval, wanted: &[u8]) -> Option<Bytes> {
    let Some(prefix) = parted(separator, wanted) else {
        return Some(Bytes::copy_from_slice(wanted));
    };
    let mut borders = [Bytes::copy_from_slice(prefix), prefix_end(prefix)].into_iter();
    borders.find(|at| *at > range.start && (range.end.is_empty() || *at < range.end))
}

/// Sets a keyspace's separator in a catalog that is being changed; empty: none any more.
///
/// # Errors
/// [`CatalogError::Refused`]: its ranges are never cut, or are cut between such keys already.
pub fn set_together(
    next: &mut wire::Catalog,
    name: &str,
    separator: &str,
) -> Result<(), CatalogError> {
    all_know(next, TOGETHER_VERSION, "keys that stay together")?;
    if separator.len() > SEPARATOR_MAX_BYTES {
        return Err(refused(format!(
            "a separator has at most {SEPARATOR_MAX_BYTES} bytes"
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
            "a range begins among such keys: first `quorate range merge {at}`"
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
        // The keyspace's number is no part of a key, whatever it looks like.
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
