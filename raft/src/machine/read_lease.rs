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

/// The lease in force after an entry of `term` declares `said`. A clock that goes back never shortens a
/// lease.
pub(crate) fn after(before: Option<ReadLease>, said: ReadLease, term: u64) -> Option<ReadLease> {
    if said.term != term {
        return before;
    }
    (said.ends > 0).then(|| later(before, said))
}

fn later(one: Option<ReadLease>, other: ReadLease) -> ReadLease {
    let one = one.unwrap_or_default();
    ReadLease {
        term: other.term,
        ends: one.ends.max(other.ends),
        lasts: one.lasts.max(other.lasts),
    }
}

/// The lease that must expire before a replica that has seen term `voted` applies `commands`. Each command is
/// given as its term and the lease that it declares, if any. `lease` is in force before them.
pub(crate) fn to_wait_out(
    mut lease: Option<ReadLease>,
    voted: u64,
    commands: impl Iterator<Item = (u64, Option<ReadLease>)>,
) -> Option<ReadLease> {
    let mut awaited = None;
    for (term, said) in commands {
        if said.is_some_and(|said| said.term == term && said.ends == 0) {
            // The holder released the lease, and had already waited out all earlier ones.
            (awaited, lease) = (None, None);
            continue;
        }
        if let Some(held) = lease.filter(|held| held.term < voted) {
            awaited = Some(later(awaited, held));
        }
        lease.take_if(|held| held.term != term);
        lease = said.map_or(lease, |said| after(lease, said, term));
    }
    awaited
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(term: u64, ends: u64) -> Option<ReadLease> {
        Some(ReadLease {
            term,
            ends,
            lasts: 1,
        })
    }

    fn awaited(voted: u64, commands: &[(u64, Option<ReadLease>)]) -> Option<u64> {
        to_wait_out(lease(1, 100), voted, commands.iter().copied()).map(|lease| lease.ends)
    }

    #[test]
    fn who_knows_of_a_later_term_waits_also_with_the_holders_own_entries() {
        assert_eq!(awaited(1, &[(1, None)]), None);
        assert_eq!(awaited(2, &[]), None);
        assert_eq!(awaited(2, &[(1, None)]), Some(100));
        assert_eq!(
            awaited(2, &[(2, None), (2, lease(2, 900)), (2, None)]),
            Some(100)
        );
        assert_eq!(awaited(2, &[(1, lease(1, 200)), (2, None)]), Some(200));
        assert_eq!(awaited(2, &[(1, lease(1, 50)), (2, None)]), Some(100));
    }

    #[test]
    fn a_lease_is_given_up_by_its_holder_alone() {
        assert_eq!(awaited(2, &[(1, None), (1, lease(1, 0)), (2, None)]), None);
        assert_eq!(awaited(3, &[(3, lease(1, 0))]), Some(100));
    }
}
