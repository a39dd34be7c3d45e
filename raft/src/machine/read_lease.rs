//! Leases for reads, as the log has them: which one is in force, and which one a replica has to wait out
//! before it applies some entries. The log as the lease is LeaseGuard's idea (Davis, Demirbas and Deng, 2026).
//!
//! A leader that holds a lease serves reads without asking anybody. That is right as long as nothing
//! becomes visible anywhere that it does not know to be committed. So a replica that knows of a later
//! term, and may have heard from that one's leader what is committed, applies nothing until the lease
//! has ended: neither the new leader's entries nor the last ones of the old one.
//!
//! Not here: holding one (`group::read_lease`), and the waiting (`consensus::lease_wait`).

use quorate_proto::internal::ReadLease;

/// The lease once an entry of `term` has said one. A clock that goes back shortens none.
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

/// What must have ended before a replica that knows of the term `voted` applies some commands: of each its
/// term, and the lease that it says, if it does. `lease` is in force before them.
pub(crate) fn to_wait_out(
    mut lease: Option<ReadLease>,
    voted: u64,
    commands: impl Iterator<Item = (u64, Option<ReadLease>)>,
) -> Option<ReadLease> {
    let mut awaited = None;
    for (term, said) in commands {
        if said.is_some_and(|said| said.term == term && said.ends == 0) {
            // Its holder serves no more, and had waited out all before it.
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
