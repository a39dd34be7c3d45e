//! The leases of the rows of a scan. A copier needs them, or it would make a lock permanent.

use bytes::Bytes;
use quorate_cluster::catalog::KeyspaceView;
use quorate_raft::Group;
use quorate_raft::machine::live_values;
use quorate_storage::engine::Version;
use quorate_types::causal::{Actor, Dot, Value};
use quorate_types::{LeaseId, Revision};

use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;

/// Looks up the `lease` of the rows of one page. Most ranges have no leases, and then it costs nothing.
pub(crate) struct RowLeases<'a> {
    /// This node's replica, if it has leased versions.
    group: Option<&'a Group>,
    is_linked: bool,
}

impl<'a> RowLeases<'a> {
    /// Call it after the page has been read.
    pub(crate) fn new(keyspace: &KeyspaceView, group: Option<&'a Group>) -> RowLeases<'a> {
        RowLeases {
            group: group.filter(|it| it.has_leased_versions()),
            is_linked: keyspace.link.is_some(),
        }
    }

    /// The lease of a committed version; 0: none.
    ///
    /// # Errors
    ///
    /// The version cannot be decoded.
    pub(crate) fn of_version(&self, key: &Bytes, version: &Version) -> Result<u64, GatewayError> {
        let mut lease =
            self.group.and_then(|group| group.lease_at(key, Revision(version.revision)));
        if lease.is_none() && self.is_linked && version.causal.is_some() {
            lease =
                linked_lease(&live_values(key, Some(version.clone())).map_err(from_engine_error)?);
        }
        Ok(lease.map_or(0, |id| id.0))
    }

    /// The lease of a key with these live values, as far as this node has applied the log; 0: none.
    ///
    /// # Errors
    ///
    /// The key cannot be read.
    pub(crate) fn of_values<'v>(
        &self,
        key: &Bytes,
        live: impl Iterator<Item = &'v (Dot, Value)> + Clone,
    ) -> Result<u64, GatewayError> {
        let from_log =
            live.clone().map(|(dot, _)| *dot).filter(|dot| dot.actor == Actor::LOG).max();
        let lease = match self.group.zip(from_log) {
            Some((group, dot)) => group.lease_of_value(key, dot).map_err(from_engine_error)?,
            None => None,
        };
        Ok(lease.or_else(|| linked_lease(live)).map_or(0, |id| id.0))
    }
}

fn linked_lease<'v>(live: impl IntoIterator<Item = &'v (Dot, Value)>) -> Option<LeaseId> {
    live.into_iter().any(|(dot, _)| dot.actor.writes_leased_copies()).then_some(LeaseId::LINKED)
}
