//! Resolves a request's key to its keyspace, its range and its stored encoding.

use bytes::Bytes;
use quorate_cluster::catalog::{CatalogView, KeyspaceView, RangeView};
use quorate_types::Api;
use quorate_types::causal::Binding;

use crate::request::context::Context;
use crate::request::errors::GatewayError;

/// Looks up the keyspace of a key-value request.
///
/// # Errors
///
/// `KEYSPACE_NOT_FOUND`; `FIELD_INVALID` if the keyspace serves only the etcd API.
pub fn keyspace<'a>(
    catalog: &'a CatalogView,
    name: &str,
) -> Result<&'a KeyspaceView, GatewayError> {
    let keyspace = any_keyspace(catalog, name)?;
    check_open(keyspace)?;
    match keyspace.options.api {
        Api::Quorate => Ok(keyspace),
        Api::Etcd => {
            let problem = format!(
                "keyspace `{name}` serves only the etcd API: use an etcd client, such as etcdctl, \
                 at the node's --etcd-listen address; `quorate keyspace create NAME` creates a native keyspace"
            );
            Err(GatewayError::field("keyspace", problem))
        }
    }
}

/// Checks that a keyspace is not closed to clients by a restore.
///
/// # Errors
///
/// `NO_LEADER`: a later retry may succeed.
pub fn check_open(keyspace: &KeyspaceView) -> Result<(), GatewayError> {
    if keyspace.is_closed() {
        return Err(GatewayError::Restoring(keyspace.name.clone()));
    }
    Ok(())
}

/// Checks that this node has a catalog, without which it cannot tell which keyspaces exist.
///
/// # Errors
///
/// `NO_LEADER`: another node may have one.
pub fn check_catalog_loaded(catalog: &CatalogView) -> Result<(), GatewayError> {
    match catalog.epoch() {
        0 => Err(GatewayError::CatalogUnknown),
        _ => Ok(()),
    }
}

/// Looks up a keyspace, whichever API it serves.
///
/// # Errors
///
/// `KEYSPACE_NOT_FOUND`; `NO_LEADER` if this node has no catalog yet.
pub fn any_keyspace<'a>(
    catalog: &'a CatalogView,
    name: &str,
) -> Result<&'a KeyspaceView, GatewayError> {
    if let Some(keyspace) = catalog.keyspace(name) {
        return Ok(keyspace);
    }
    quorate_types::validate_keyspace_name(name)?;
    check_catalog_loaded(catalog)?;
    Err(GatewayError::KeyspaceNotFound { name: name.to_owned() })
}

/// Returns a key's range and stored encoding. For a forwarded request, the range must be the one that the
/// sender chose, because the catalogs of two nodes may differ briefly.
pub(crate) fn range_of<'a>(
    keyspace: &'a KeyspaceView,
    key: &[u8],
    context: &Context,
) -> Result<(&'a RangeView, Bytes), GatewayError> {
    let (range, encoded) = keyspace.route(key);
    match context.forwarded {
        Some(forwarded) if forwarded.range != range.id => {
            Err(GatewayError::RangeMoved { range: forwarded.range })
        }
        Some(_) | None => Ok((range, encoded)),
    }
}

/// A key of the eventual store, with its keyspace and range.
pub(crate) struct KeyRef<'a> {
    pub(crate) keyspace: &'a KeyspaceView,
    pub(crate) range: &'a RangeView,
    /// The key as the client sent it.
    pub(crate) user_key: &'a Bytes,
    /// The key's stored encoding.
    pub(crate) key: Bytes,
}

impl KeyRef<'_> {
    pub(crate) fn with_binding<T>(
        &self,
        cluster: &str,
        use_binding: impl FnOnce(&Binding<'_>) -> T,
    ) -> T {
        use_binding(&Binding {
            cluster: cluster.as_bytes(),
            keyspace: &identity_of(self.keyspace),
            key: self.user_key,
        })
    }
}

/// Bytes that distinguish a keyspace from others, and from itself before a restore or recovery.
pub(crate) fn identity_of(keyspace: &KeyspaceView) -> [u8; 12] {
    let mut identity = [0; 12];
    identity[..4].copy_from_slice(&keyspace.id.0.to_be_bytes());
    identity[4..].copy_from_slice(&keyspace.incarnation.to_be_bytes());
    identity
}
