//! Keyspaces used as caches: the size above which their oldest keys are evicted.

use quorate_proto::internal as wire;

use crate::catalog::{CatalogError, keyspace_mut};

/// Sets the eviction threshold, in bytes of keys and values, in a catalog that is being changed. 0
/// disables eviction.
///
/// # Errors
/// The keyspace does not exist.
pub fn set_eviction(
    next: &mut wire::Catalog,
    name: &str,
    above_bytes: u64,
) -> Result<(), CatalogError> {
    keyspace_mut(next, name)?.evict_above_bytes = above_bytes;
    Ok(())
}
