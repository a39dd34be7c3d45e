//! The latest cross-range transactions that a range has taken part in. If another range loses writes, they show which
//! transactions remain only in part.
//!
//! The list is in memory, is bounded, and does not affect apply, so it may differ between replicas.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_proto::internal::LostWrites;
use quorate_proto::v1::CrossRangeTransaction;
use quorate_types::Revision;

/// Maximum size of a range's list: about a thousand transactions with two short keys.
const LIST_BYTES_MAX: usize = 192 << 10;

/// Committed cross-range transactions, in the order in which this range has applied them.
#[derive(Clone, Debug, Default, Eq)]
pub(crate) struct RecentTransactions {
    list: VecDeque<RecentTransaction>,
    size_bytes: usize,
    known_after: Revision,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct RecentTransaction {
    revision: Revision,
    /// Encoded keys: on the home range one in each range, and elsewhere a written key and the home's.
    keys: Vec<Bytes>,
}

impl RecentTransaction {
    fn size_bytes(&self) -> usize {
        let keys = self.keys.iter().map(|key| size_of::<Bytes>() + key.len());
        size_of::<Self>() + keys.sum::<usize>()
    }

    fn is_affected_by(&self, lost: &LostWrites) -> bool {
        let is_lost = |key: &Bytes| lost.start <= *key && *key < lost.end;
        self.revision.0 > lost.after && self.keys.iter().any(is_lost)
    }
}

impl PartialEq for RecentTransactions {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl RecentTransactions {
    /// The list of a replica that starts with the state at a revision.
    pub(super) fn starting_after(known_after: Revision) -> RecentTransactions {
        RecentTransactions { known_after, ..RecentTransactions::default() }
    }

    /// Adds a transaction, and drops the oldest ones beyond the limit.
    pub(super) fn record<'a>(&mut self, revision: Revision, keys: impl Iterator<Item = &'a Bytes>) {
        // A slice would keep the whole entry, with its values, in memory.
        let keys = keys.map(|key| Bytes::copy_from_slice(key)).collect();
        let transaction = RecentTransaction { revision, keys };
        self.size_bytes += transaction.size_bytes();
        self.list.push_back(transaction);
        while self.size_bytes > LIST_BYTES_MAX
            && let Some(oldest) = self.list.pop_front()
        {
            self.size_bytes -= oldest.size_bytes();
            self.known_after = self.known_after.max(oldest.revision);
        }
    }

    /// The list has every transaction after this revision that the replica has applied.
    pub(crate) fn known_after(&self) -> Revision {
        self.known_after
    }

    /// The transactions of which one of these losses may have removed a part.
    pub(crate) fn affected_by(&self, losses: &[LostWrites]) -> Vec<CrossRangeTransaction> {
        let list = self.list.iter();
        list.filter(|it| losses.iter().any(|lost| it.is_affected_by(lost)))
            .map(|it| CrossRangeTransaction { revision: it.revision.0, keys: it.keys.clone() })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_transaction_is_listed_or_precedes_the_known_ones() {
        let mut recent = RecentTransactions::default();
        let keys = ["a", "z"].map(Bytes::from);
        (1..=5_000).for_each(|revision| recent.record(Revision(revision), keys.iter()));
        let listed = |end: &'static str, after| {
            let lost = [LostWrites { start: Bytes::new(), end: end.into(), after }];
            Vec::from_iter(recent.affected_by(&lost).iter().map(|it| it.revision))
        };
        let known_after = recent.known_after().0;
        assert!((1..4_000).contains(&known_after), "{known_after}");
        assert_eq!(listed("m", 0), Vec::from_iter(known_after + 1..=5_000));
        assert_eq!(listed("m", 4_999), [5_000]);
        assert!(listed("a", 0).is_empty());
    }
}
