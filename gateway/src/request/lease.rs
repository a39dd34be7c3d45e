//! Validation of the lease fields of requests.

use std::time::Duration;

use quorate_cluster::catalog::KeyspaceView;
use quorate_types::limits::{LEASE_TTL_MAX, LEASE_TTL_MIN};
use quorate_types::{LeaseId, Mode, format_duration};

use crate::request::errors::GatewayError;

/// Checks that a write in this keyspace may use the lease ID; zero means no lease.
///
/// # Errors
///
/// [`GatewayError::Field`].
pub(crate) fn check(keyspace: &KeyspaceView, lease: u64) -> Result<(), GatewayError> {
    if lease == 0 {
        return Ok(());
    }
    lease_id("lease", lease)?;
    check_has_log(keyspace)
}

/// Rejects a lease on a write that the eventual store may serve, even on a later rung.
///
/// # Errors
///
/// [`GatewayError::Field`], which suggests alternatives.
pub(crate) fn reject_eventual(lease: u64) -> Result<(), GatewayError> {
    match lease {
        0 => Ok(()),
        _ => Err(GatewayError::field(
            "lease",
            "a write at an eventual level cannot have a lease or keep that of its key, because only the log tracks which leases are live; write at level linearizable (`--level linearizable`), or put the key without a lease",
        )),
    }
}

pub(crate) fn check_has_log(keyspace: &KeyspaceView) -> Result<(), GatewayError> {
    match keyspace.options.mode {
        Mode::Strong | Mode::Mixed => Ok(()),
        Mode::Eventual => {
            let problem = format!(
                "keyspace `{}` is in eventual mode: leases require mode strong or mixed, where the log decides when a lease expires; create such a keyspace with `quorate keyspace create NAME --mode strong`",
                keyspace.name
            );
            Err(GatewayError::field("lease", problem))
        }
    }
}

/// The error for a write that would have to keep a lease of a linked cluster.
pub(crate) fn linked_lease_error(field: &'static str) -> GatewayError {
    let problem = "the key's lease is in a linked cluster, and a write in this one cannot keep it; change the key \
                   in the cluster that granted the lease, or replace it with a plain put";
    GatewayError::field(field, problem)
}

/// Validates a lease ID.
pub(crate) fn lease_id(field: &'static str, id: u64) -> Result<LeaseId, GatewayError> {
    if (1..=LeaseId::MAX.0).contains(&id) {
        Ok(LeaseId(id))
    } else if id == LeaseId::LINKED.0 {
        Err(linked_lease_error(field))
    } else {
        let problem = format!("{id} is not a valid lease ID; expected 1 to {}", LeaseId::MAX.0);
        Err(GatewayError::field(field, problem))
    }
}

/// Validates a lease's TTL and converts it to microseconds.
pub(crate) fn lease_ttl(ttl_ms: u64) -> Result<u64, GatewayError> {
    let ttl = Duration::from_millis(ttl_ms);
    if (LEASE_TTL_MIN..=LEASE_TTL_MAX).contains(&ttl) {
        return Ok(u64::try_from(ttl.as_micros()).unwrap_or(u64::MAX));
    }
    let problem = format!(
        "{ttl_ms} ms is out of range: a lease's TTL must be between {} and {}; to keep a key longer, write it without a lease",
        format_duration(LEASE_TTL_MIN),
        format_duration(LEASE_TTL_MAX)
    );
    Err(GatewayError::field("ttl_ms", problem))
}
