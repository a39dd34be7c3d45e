//! Read leases in the log: which lease is in force, and which one a replica must wait out before applying
//! entries. Using the log as the lease comes from LeaseGuard (Davis, Demirbas and Deng, 2026).
//!
//! A leader that holds a lease serves reads locally. This is safe as long as no replica exposes a write that
//! the leader does not know to be committed. A replica that has seen a later term may have learned a commit
//! index from the new leader, so it applies nothing until the lease expires: neither the new leader's entries
//! nor the old leader's last ones.
//!
//! See `group::read_lease` for holding a lease, and `consensus::lease_wait` for the wait.

use quorate_proto::internal::ReadLease;

/// The lease in force after an entry of `term` declares `declared`. A clock that goes back never shortens a
/// lease.
pub(crate) fn next_lease(
    before: Option<ReadLease>,
    declared: ReadLease,
    term: u64,
) -> Option<ReadLease> {
    if declared.term != term {
        return before;
    }
    (declared.ends > 0).then(|| combine(before, declared))
}

fn combine(one: Option<ReadLease>, other: ReadLease) -> ReadLease {
    let one = one.unwrap_or_default();
    ReadLease {
        term: other.term,
        ends: one.ends.max(other.ends),
        lasts: one.lasts.max(other.lasts),
    }
}

/// The lease that must expire before a replica that has seen term `voted_term` applies `commands`. Each command is
/// given as its term and the lease that it declares, if any. `lease` is in force before them.
pub(crate) fn lease_to_await(
    mut lease: Option<ReadLease>,
    voted_term: u64,
    commands: impl Iterator<Item = (u64, Option<ReadLease>)>,
) -> Option<ReadLease> {
    let mut awaited = None;
    for (term, declared) in commands {
        if declared.is_some_and(|declared| declared.term == term && declared.ends == 0) {
            // The holder released the lease, and had already waited out all earlier ones.
            (awaited, lease) = (None, None);
            continue;
        }
        if let Some(held) = lease.filter(|held| held.term < voted_term) {
            awaited = Some(combine(awaited, held));
        }
        lease.take_if(|held| held.term != term);
        lease = declared.map_or(lease, |declared| next_lease(lease, declared, term));
    }
    awaited
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(term: u64, ends: u64) -> Option<ReadLease> {
        Some(ReadLease { term, ends, lasts: 1 })
    }

    fn awaited(voted_term: u64, commands: &[(u64, Option<ReadLease>)]) -> Option<u64> {
        lease_to_await(lease(1, 100), voted_term, commands.iter().copied()).map(|lease| lease.ends)
    }

    #[test]
    fn later_term_also_delays_the_holders_entries() {
        assert_eq!(awaited(1, &[(1, None)]), None);
        assert_eq!(awaited(2, &[]), None);
        assert_eq!(awaited(2, &[(1, None)]), Some(100));
        assert_eq!(awaited(2, &[(2, None), (2, lease(2, 900)), (2, None)]), Some(100));
        assert_eq!(awaited(2, &[(1, lease(1, 200)), (2, None)]), Some(200));
        assert_eq!(awaited(2, &[(1, lease(1, 50)), (2, None)]), Some(100));
    }

    #[test]
    fn only_the_holder_can_release_a_lease() {
        assert_eq!(awaited(2, &[(1, None), (1, lease(1, 0)), (2, None)]), None);
        assert_eq!(awaited(3, &[(3, lease(1, 0))]), Some(100));
    }
}
