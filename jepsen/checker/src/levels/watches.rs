//! Checks the output of a watch against the acknowledged linearizable writes.

use super::call::{Call, Change, Feed};
use super::guarantee::{Guarantee, Violation};

/// The time within which a watch must deliver a change or fail.
const DELAY_MAX_NANOSECONDS: u64 = 10_000_000_000;

/// Returns the first violation in `feed`, the output of `watch`.
pub(super) fn check<'a>(watch: &'a Call, feed: &Feed, calls: &'a [Call]) -> Option<Violation<'a>> {
    let disorder = |summary| Some(Violation::new(Guarantee::WatchOrder, summary, &[watch]));
    let changes = feed.batches.concat();
    if let Some(pair) = changes.windows(2).find(|pair| pair[0] >= pair[1]) {
        return disorder(format!("{:?} arrived after {:?}", pair[1], pair[0]));
    }
    if let Some(early) = changes.first().filter(|it| it.revision < feed.from) {
        return disorder(format!("{early:?} is before the start of the watch"));
    }
    for pair in feed.batches.windows(2) {
        if let Some((last, next)) = pair[0].last().zip(pair[1].first())
            && last.revision == next.revision
        {
            return disorder(format!("revision {} arrived in two batches", last.revision));
        }
    }
    // A reader that resumes after the last revision never receives an earlier one.
    let passed = feed.complete.max(changes.last().map_or(0, |it| it.revision));
    calls.iter().find_map(|call| {
        let revision = call.log_revision().filter(|it| *it >= feed.from)?;
        // A delete of an absent key has no event.
        let puts =
            call.writes.iter().filter(|it| it.value.is_some() && it.key.starts_with(&feed.prefix));
        let mut expected = puts.map(|it| Change { revision, key: it.key.clone() });
        let missing = expected.find(|it| changes.binary_search(it).is_err())?;
        let due_ns = call.end_ns.max(watch.start_ns).saturating_add(DELAY_MAX_NANOSECONDS);
        let (guarantee, problem) = if revision <= passed {
            (Guarantee::WatchOrder, "skipped")
        } else if due_ns < watch.end_ns {
            (Guarantee::WatchProgress, "stayed open without")
        } else {
            return None;
        };
        Some(Violation::new(guarantee, format!("a watch {problem} {missing:?}"), &[call, watch]))
    })
}
