//! Passes this node's state of a range that was split or merged to the successor ranges.
//!
//! A successor serves requests on this node once it has inherited the records or overlay rows and the hints
//! of its keys, together with the clock and the *filled* flag (the replica has every write that it
//! acknowledged). Writes keep their dots and the node continues its counter, so no dot is issued twice. The
//! ancestor is removed once its successors have all of that on disk.
//!
//! `copying` transfers pages in the background. Not here: the pages themselves (`replica::transfer`), and removing
//! the ancestor (`succession`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_types::{RangeId, invariant, probe};

use crate::dependencies::{RangeEnd, RangePlacement};
use crate::error::EventualError;
use crate::registry::Replicas;
use crate::replica::{PageOutcome, Replica, TransferTerms};

/// Pages that a request may transfer itself. The background task transfers the rest.
const INLINE_PAGES_MAX: usize = 32;

type Successors = BTreeMap<RangeId, Arc<RangePlacement>>;

/// Whether the local log of a range with these ancestors was built from that of `former`.
///
/// That is known only for a parent. This node may have missed the end of a range in between, and then has an empty
/// log until a snapshot arrives. With the clock of `former`, its rows would mark committed values as replaced.
fn continues_log(ancestors: &[RangeId], former: RangeId, ending: Option<RangeEnd>) -> bool {
    let is_last = |range| ancestors.last() == Some(&range);
    match ending {
        Some(RangeEnd::Split) => is_last(former),
        Some(RangeEnd::Merged(neighbour)) => is_last(former) || is_last(neighbour),
        Some(RangeEnd::Pending) | None => false,
    }
}

impl Replicas {
    /// Completes the inheritance of replicas that were opened before their ranges began to serve, and opens those that
    /// must be filled.
    pub(crate) fn complete_inheritances(&self) {
        let replicas = self.busy().into_iter();
        let mut eager = self.host.placements.eager_ranges();
        eager.retain(|range| !self.open.read().contains_key(range));
        let waiting = replicas.filter(|replica| !replica.has_inherited() && !replica.has_ended());
        let ranges = waiting.map(|replica| replica.range).chain(eager);
        for range in ranges.filter(|range| self.host.placements.place(*range).is_some()) {
            if let Err(error) = self.get(range) {
                tracing::debug!(%range, %error, "range is not ready on this node yet");
            }
        }
    }

    /// Makes a replica inherit this node's state of its ancestor ranges. The caller must hold `opening`.
    ///
    /// # Errors
    /// [`EventualError::Filling`] while pages are left.
    pub(super) fn complete_inheritance(&self, successor: &Replica) -> Result<(), EventualError> {
        let Some(placement) = self.host.placements.place(successor.range) else {
            // The range is waiting for another one to end, and must not serve requests yet.
            return Ok(());
        };
        let mut ancestors = placement.ancestors.clone();
        if !placement.has_log {
            // The newest ancestor is copied, and older ones are joined afterwards.
            ancestors.reverse();
        }
        for range in ancestors {
            let former = match self.get_if_open(range) {
                Some(former) => former,
                // Nothing was written to it on this node, but its filled flag must still be passed on.
                None if self.host.committed_state.ending(range).is_some()
                    && !self.was_inherited(range) =>
                {
                    self.get_or_open(range)?
                }
                None => continue,
            };
            let passed = self.pass_to_successors(&former);
            let is_needless = !placement.has_log && former.has_ended() && former.is_blank();
            if !former.has_passed_to(successor.range) && !is_needless {
                passed?;
            }
        }
        if successor.is_copy() {
            successor.complete_empty_copy()?;
        }
        invariant!(!successor.is_copy(), "an unfinished copy serves nothing");
        successor.set_inherited();
        Ok(())
    }

    /// The ranges that have the keys of an ended range now. They include those that no longer list it as an
    /// ancestor, if it has data for them.
    fn successors_of(&self, former: &Replica) -> Result<Successors, EventualError> {
        // The catalog may change meanwhile.
        let place = |range| (self.host.placement(range)).map_err(|_| EventualError::Filling(range));
        let mut successors = Successors::new();
        for range in self.host.placements.successors(former.range) {
            successors.insert(range, place(range)?);
        }
        let mut from = Bytes::new();
        while let Some(key) = former.first_key_from(&from)?
            && let Some(range) = self.host.placements.range_of(&key)
        {
            let placement = place(range)?;
            from = placement.keys.end.clone();
            successors.insert(range, placement);
            if from <= key {
                break;
            }
        }
        Ok(successors)
    }

    /// Like [`Replicas::pass_to_successors`], for a caller that does not hold `opening`.
    pub(crate) fn pass_on(&self, former: &Replica) -> Result<Vec<RangeId>, EventualError> {
        let _guard = self.opening.lock();
        self.pass_to_successors(former)
    }

    /// Passes the remaining state of an ended range to its successors. Returns their IDs once all have its rows.
    fn pass_to_successors(&self, former: &Replica) -> Result<Vec<RangeId>, EventualError> {
        if let Some(successors) = self.departures.inherited_by(former.range) {
            return Ok(successors);
        }
        let ending = self.host.committed_state.ending(former.range);
        let has_all_parents = match ending {
            // Other replicas have applied the range's end, and this node's log soon will. Until then a restart
            // would make the range serve again.
            Some(RangeEnd::Pending) => {
                probe!("split: inheritance waited for the log");
                return Err(EventualError::Filling(former.range));
            }
            // A merged range is complete only once it has inherited from both parents.
            Some(RangeEnd::Merged(neighbour)) => self.departures.was_inherited_filled(neighbour),
            Some(RangeEnd::Split) => true,
            // If the log was removed during the transfer, the other parent of a merge may still be missing.
            None => !self.may_have_second_parent(former),
        };
        former.end();
        let mut successors = self.successors_of(former)?;
        successors.retain(|_, placement| placement.has_log || !former.is_blank());
        let ranges: Vec<RangeId> = successors.keys().copied().collect();
        former.retain_transfers(&ranges);
        self.begin_transfers(former, &successors, ending)?;
        former.complete_transfers(has_all_parents)?;
        if !ranges.iter().all(|range| former.has_passed_to(*range)) {
            probe!("split: rows inherited in the background");
            self.schedule_copying(former.range);
            return Err(EventualError::Filling(former.range));
        }
        let terms = || (ranges.iter()).filter_map(|range| former.transfer_terms(*range));
        // A primary that could not take the clock yet gets it once repair has filled it.
        if terms().all(|terms| terms.passes_clock || terms.hands_off) {
            let is_filled = former.is_filled() && terms().all(|terms| terms.continues);
            self.departures.record_inherited(
                former.range,
                ranges.clone(),
                former.counter(),
                is_filled,
            );
        }
        Ok(ranges)
    }

    /// Whether a transfer to the only successor of a `mixed` range began while its log was still on this node.
    fn may_have_second_parent(&self, former: &Replica) -> bool {
        let [successor] = self.host.placements.successors(former.range)[..] else {
            return false;
        };
        let terms = former.transfer_terms(successor);
        terms.is_some_and(|terms| terms.continues && !terms.copies)
    }

    /// Begins the transfers that are missing or whose terms have changed, and runs their first pages.
    fn begin_transfers(
        &self,
        former: &Replica,
        successors: &Successors,
        ending: Option<RangeEnd>,
    ) -> Result<(), EventualError> {
        let mut has_begun = false;
        for (range, placement) in successors {
            let current = former.transfer_terms(*range);
            if current.is_some_and(|terms| terms.passes_clock) {
                continue;
            }
            let successor = self.get_or_open(*range)?;
            let terms = if placement.has_log {
                let log_continues = continues_log(&placement.ancestors, former.range, ending);
                Some(self.overlay_terms(&successor, placement, log_continues))
            } else {
                self.records_terms(former, &successor, placement)
            };
            if let Some(terms) = terms.filter(|terms| current != Some(*terms)) {
                former.begin_transfer(successor, placement.keys.clone(), terms)?;
                has_begun = true;
            }
        }
        // With the small pages of tests, most are left to the background task.
        let page_rows = self.page_rows();
        for _ in (0..INLINE_PAGES_MAX.min(page_rows)).filter(|_| has_begun) {
            if former.transfer_page(page_rows, usize::MAX)? == PageOutcome::Idle {
                break;
            }
        }
        Ok(())
    }

    /// The terms of a transfer to a `mixed` range.
    fn overlay_terms(
        &self,
        successor: &Replica,
        placement: &RangePlacement,
        log_continues: bool,
    ) -> TransferTerms {
        let is_primary = placement.holders.is_primary(self.host.node);
        TransferTerms {
            copies: false,
            // If the successor's log does not continue from the parent's here, it may know less than the clock
            // claims until repair has filled this replica.
            passes_clock: log_continues || is_primary && successor.is_filled(),
            continues: log_continues,
            hands_off: !is_primary,
        }
    }

    /// The terms of a transfer to an `eventual` range, or `None` while a newer ancestor must go first.
    fn records_terms(
        &self,
        former: &Replica,
        successor: &Replica,
        placement: &RangePlacement,
    ) -> Option<TransferTerms> {
        let is_listed = placement.ancestors.contains(&former.range);
        let goes_first = |range: &RangeId| {
            let newer = self.get_if_open(*range);
            newer.is_some_and(|newer| !newer.is_blank() && !newer.has_passed_to(successor.range))
        };
        let mut newer = placement.ancestors.iter().filter(|it| **it > former.range);
        if !successor.has_inherited() && (!is_listed || newer.any(goes_first)) {
            return None;
        }
        let copies = !successor.has_inherited() && successor.is_blank();
        Some(TransferTerms {
            copies,
            passes_clock: true,
            continues: copies,
            hands_off: !is_listed && !placement.holders.is_primary(self.host.node),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_log_of_a_parent_continues() {
        let [first, left, right, merged] = [3, 7, 8, 9].map(RangeId);
        let (split, merge) = (Some(RangeEnd::Split), Some(RangeEnd::Merged(right)));
        assert!(continues_log(&[first], first, split));
        assert!(!continues_log(&[first, left], first, split));
        assert!(continues_log(&[first, left, right], left, merge));
        assert!(!continues_log(&[first, left, right, merged], left, merge));
    }
}
