//! Keyspaces used as caches: the size above which their oldest keys are evicted.

use quorate_proto::internal as wire;
use quorate_types::Mode;

use crate::catalog::version::{QUERIES_VERSION, require_version};
use crate::catalog::{CatalogError, keyspace_mut};

/// Sets the eviction threshold, in bytes of keys and values, in a catalog that is being changed. 0
/// disables eviction.
///
/// # Errors
/// [`CatalogError::Refused`]: the keyspace has a log, and so guarantees to keep accepted writes.
pub fn set_eviction(
    next: &mut wire::Catalog,
    name: &str,
    above_bytes: u64,
) -> Result<(), CatalogError> {
    require_version(next, QUERIES_VERSION, "eviction")?;
    let keyspace = keyspace_mut(next, name)?;
    let mode = keyspace.options.as_ref().map(|options| &*options.mode);
    if above_bytes > 0 && mode != Some(Mode::Eventual.as_str()) {
        let why = "eviction requires mode eventual; other keyspaces can have a quota, which rejects writes";
        return Err(CatalogError::Refused(why.to_owned()));
    }
    keyspace.evict_above_bytes = above_bytes;
    Ok(())
}
