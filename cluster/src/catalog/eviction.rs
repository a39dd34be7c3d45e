//! Keyspaces used as caches: the size above which their oldest keys are evicted.

use quorate_proto::internal as wire;

use crate::catalog::version::{QUERIES_VERSION, require_version};
use crate::catalog::{CatalogError, keyspace_mut};

/// Sets the eviction threshold, in bytes of keys and values, in a catalog that is being changed. 0
/// disables eviction.
///
/// # Errors
/// Not all nodes support eviction, or the keyspace does not exist.
pub fn set_eviction(
    next: &mut wire::Catalog,
    name: &str,
    above_bytes: u64,
) -> Result<(), CatalogError> {
    require_version(next, QUERIES_VERSION, "eviction")?;
    keyspace_mut(next, name)?.evict_above_bytes = above_bytes;
    Ok(())
}
