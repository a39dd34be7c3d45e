//! A range's deduplication window, which gives writes exactly-once semantics by recording each client's
//! committed requests and their results.
//!
//! The window depends only on the log, so replicas that applied the same entries hold the same window. This
//! is a pure data structure; persistence is handled elsewhere.

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::Bytes;
use quorate_proto::internal::{ClientWindow, KeySpan, client_window::Result as WireResult};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{ClientId, KeyInterval, Revision};

/// Results kept per client, unless the range's options override it.
pub const WINDOW_RESULTS_DEFAULT: u32 = 1024;
/// Maximum clients per range. Beyond it, the least recently active ones are evicted.
pub const WINDOW_CLIENTS_MAX: usize = 8192;
/// Clients kept by an eviction, which is done in bulk to amortize its cost.
const WINDOW_CLIENTS_KEPT: usize = WINDOW_CLIENTS_MAX / 4 * 3;

/// The recorded result of a write with a request ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DedupRecord {
    /// The revision of the entry that committed it.
    pub revision: Revision,
    /// A condition held, a transaction took its `then` branch, or a key existed.
    pub succeeded: bool,
    /// The request ID was closed before the write was applied, so it never will be.
    pub closed: bool,
    /// The number of keys deleted or, for a put, of unseen values replaced.
    pub count: u32,
    /// Digest of the request; 0: not recorded, which matches every request.
    pub digest: u32,
}

impl DedupRecord {
    /// Whether this can be the result of a request with this digest (0: unknown).
    fn matches(&self, digest: u32) -> bool {
        self.digest == digest || self.digest == 0 || digest == 0
    }
}

/// Identifies a write in the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DedupLookup {
    /// The client ID of its request ID.
    pub client: ClientId,
    /// The sequence number of its request ID.
    pub sequence: u64,
    /// Time of its first attempt, in microseconds since the epoch.
    pub first_attempt: u64,
    /// Digest of the request; 0: unknown.
    pub digest: u32,
}

/// The result of looking up a write before applying it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DedupVerdict {
    /// Never seen: apply it.
    New,
    /// Already committed, with this result.
    Committed(DedupRecord),
    /// Older than the window. It may have been applied, so it must not be applied again.
    BelowWindow,
    /// The request ID belongs to a different write. This one was not applied and must not be.
    Reused,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Client {
    floor: u64,
    /// Sorted by [`ResultKey`], without duplicates. Results are nearly always appended, and evicted from the
    /// front.
    results: VecDeque<(ResultKey, DedupRecord)>,
    last_used: Revision,
}

/// A write's sequence number, and the part of the range that its result covers. See [`DedupWindows::parts`].
type ResultKey = (u64, u32);

impl Client {
    /// The number of results before `result_key`.
    fn count_before(&self, result_key: ResultKey) -> usize {
        match self.results.back() {
            Some((last, _)) if *last >= result_key => {
                self.results.partition_point(|(at, _)| *at < result_key)
            }
            Some(_) | None => self.results.len(),
        }
    }

    fn results_of(&self, sequence: u64) -> impl Iterator<Item = (u32, &DedupRecord)> {
        let from = self.results.range(self.count_before((sequence, 0))..);
        from.map_while(move |((of, part), result)| (*of == sequence).then_some((*part, result)))
    }

    fn set(&mut self, result_key: ResultKey, result: DedupRecord) {
        let at = self.count_before(result_key);
        match self.results.get_mut(at).filter(|(known, _)| *known == result_key) {
            Some((_, known)) => *known = result,
            None => self.results.insert(at, (result_key, result)),
        }
    }
}

/// The windows of all clients of one range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DedupWindows {
    clients: HashMap<ClientId, Client>,
    /// An upper bound on the first-attempt times of evicted clients' writes.
    floor: Revision,
    /// The key spans of the ranges that were merged into this one. A result covers only its original range's
    /// keys, since a batch across both may have been applied in only one. Part 0 is the whole range, and part
    /// 1 is the first element here.
    parts: Vec<KeyInterval>,
    dirty: HashSet<ClientId>,
}

impl DedupWindows {
    /// Rebuilds the windows from stored ones.
    pub fn restore(
        floor: Revision,
        parts: Vec<KeySpan>,
        stored: impl IntoIterator<Item = ClientWindow>,
    ) -> DedupWindows {
        let clients = stored.into_iter().map(|w| (ClientId(w.client), Client::from(w))).collect();
        DedupWindows {
            clients,
            floor,
            parts: parts.into_iter().map(KeyInterval::from).collect(),
            dirty: HashSet::new(),
        }
    }

    /// The key spans that results cover after merges.
    pub fn parts(&self) -> Vec<KeySpan> {
        self.parts.iter().cloned().map(KeySpan::from).collect()
    }

    /// A write without a recorded result is rejected if its first attempt was at or below this.
    pub fn floor(&self) -> Revision {
        self.floor
    }

    /// Looks up a write. `keys` returns its key span, or `None` if it is applied all or nothing.
    pub fn verdict(
        &self,
        write: DedupLookup,
        keys: impl FnOnce() -> Option<KeyInterval>,
    ) -> DedupVerdict {
        let DedupLookup { client, sequence, first_attempt, digest } = write;
        let known = self.clients.get(&client);
        let all = || known.into_iter().flat_map(|k| k.results_of(sequence));
        // After a merge, one request ID can have results of different writes, one from each range.
        let mut results = all().filter(|(_, result)| result.matches(digest));
        let first = results.next();
        if let Some((part, result)) = first {
            // Results from merged ranges must be matched by key span. This is rare.
            let span = (part > 0).then(keys).flatten();
            let Some(keys) = span else {
                return DedupVerdict::Committed(*result);
            };
            let mut is_partly_known = false;
            for (part, result) in [(part, result)].into_iter().chain(results) {
                let own = self.parts.get((part as usize).wrapping_sub(1));
                if own.is_none_or(|own| own.contains_interval(&keys)) {
                    return DedupVerdict::Committed(*result);
                }
                is_partly_known |= own.is_some_and(|own| own.overlaps(&keys));
            }
            if is_partly_known {
                return DedupVerdict::BelowWindow;
            }
        }
        // An evicted client that returns has a new window, without its earlier writes.
        let evicted = self.floor > Revision::ZERO && first_attempt <= self.floor.0;
        if evicted || known.is_some_and(|k| sequence <= k.floor) {
            DedupVerdict::BelowWindow
        } else if first.is_none() && all().next().is_some() {
            DedupVerdict::Reused
        } else {
            DedupVerdict::New
        }
    }

    /// Records that a write was rejected as [`DedupVerdict::Reused`]. If its client is evicted later, the floor
    /// then covers the write, so a delayed copy of it is still not applied.
    pub fn reject(&mut self, write: DedupLookup) {
        if let Some(known) = self.clients.get_mut(&write.client) {
            known.last_used = known.last_used.max(Revision(write.first_attempt));
            self.dirty.insert(write.client);
        }
    }

    /// Records a result, and evicts the oldest ones beyond `results_max`.
    pub fn record(
        &mut self,
        client: ClientId,
        sequence: u64,
        first_attempt: u64,
        result: DedupRecord,
        results_max: u32,
    ) {
        let known = self.clients.entry(client).or_default();
        known.set((sequence, 0), result);
        // The first-attempt time may come from a clock that is ahead of the revision.
        let used = result.revision.max(Revision(first_attempt));
        known.last_used = known.last_used.max(used);
        while known.results.len() > results_max.max(1) as usize {
            if let Some(((oldest, _), _)) = known.results.pop_front() {
                known.floor = known.floor.max(oldest);
            }
        }
        self.dirty.insert(client);
        if self.clients.len() > WINDOW_CLIENTS_MAX {
            self.evict();
        }
    }

    fn evict(&mut self) {
        let mut by_age: Vec<(Revision, ClientId)> =
            self.clients.iter().map(|(id, c)| (c.last_used, *id)).collect();
        by_age.sort_unstable();
        for (last_used, id) in by_age.into_iter().take(self.clients.len() - WINDOW_CLIENTS_KEPT) {
            self.clients.remove(&id);
            self.floor = self.floor.max(last_used);
            self.dirty.insert(id);
        }
    }

    /// Returns the windows that changed since the last call, with `None` for evicted clients. Sorted by
    /// client ID, so that equal states produce equal bytes.
    pub fn take_dirty(&mut self) -> Vec<(ClientId, Option<ClientWindow>)> {
        let mut ids: Vec<ClientId> = self.dirty.drain().collect();
        ids.sort_unstable();
        ids.into_iter().map(|id| (id, self.clients.get(&id).map(|c| c.to_wire(id)))).collect()
    }

    /// Checks the invariants.
    pub fn validate(&self) -> Result<(), String> {
        if self.clients.len() > WINDOW_CLIENTS_MAX {
            return Err(format!(
                "too many clients in the deduplication window: {}",
                self.clients.len()
            ));
        }
        for (id, client) in &self.clients {
            let mut results = client.results.iter().map(|(result_key, _)| result_key);
            // After a merge, one range's results may be below the other range's floor.
            if results.any(|(sequence, part)| *sequence <= client.floor && *part == 0) {
                return Err(format!(
                    "client {id}: a result at or below its floor {}",
                    client.floor
                ));
            }
        }
        Ok(())
    }
}

impl Client {
    fn to_wire(&self, id: ClientId) -> ClientWindow {
        let results = self.results.iter().map(|((sequence, part), r)| WireResult {
            part: *part,
            sequence: *sequence,
            revision: r.revision.0,
            succeeded: r.succeeded,
            closed: r.closed,
            count: r.count,
            digest: r.digest,
        });
        ClientWindow {
            client: id.0,
            floor: self.floor,
            results: results.collect(),
            last_used: self.last_used.0,
        }
    }
}

impl From<ClientWindow> for Client {
    fn from(stored: ClientWindow) -> Client {
        let results = sort_and_dedup(stored.results).into_iter().map(|r| {
            let record = DedupRecord {
                revision: Revision(r.revision),
                succeeded: r.succeeded,
                closed: r.closed,
                count: r.count,
                digest: r.digest,
            };
            ((r.sequence, r.part), record)
        });
        Client {
            floor: stored.floor,
            results: results.collect(),
            last_used: Revision(stored.last_used),
        }
    }
}

/// Merges one client's windows from two ranges. `parts` has, for each range, the new numbers of its parts,
/// starting with part 0.
pub(super) fn merge_windows(
    windows: [Option<ClientWindow>; 2],
    parts: &[Vec<u32>; 2],
) -> ClientWindow {
    let mut all = ClientWindow::default();
    for (window, parts) in windows.into_iter().zip(parts) {
        let Some(window) = window else { continue };
        all.client = window.client;
        // Results below the other range's floor are kept.
        all.floor = all.floor.max(window.floor);
        all.last_used = all.last_used.max(window.last_used);
        all.results.extend(window.results.into_iter().map(|result| {
            let part = parts.get(result.part as usize).copied();
            let part = part.filter(|_| !is_planted(Bug::DedupAcrossMergedRanges));
            WireResult { part: part.unwrap_or(0), ..result }
        }));
    }
    // Both ranges inherit a common parent's results, which would otherwise double with each split and merge.
    all.results = sort_and_dedup(all.results);
    all
}

/// Sorts results by `ResultKey`, keeping the last of any duplicates.
fn sort_and_dedup(mut results: Vec<WireResult>) -> Vec<WireResult> {
    let result_key = |result: &WireResult| (result.sequence, result.part);
    results.sort_by_key(result_key);
    results.dedup_by(|later, kept| {
        let is_same = result_key(later) == result_key(kept);
        if is_same {
            *kept = *later;
        }
        is_same
    });
    results
}

/// Returns the distinct parts of two merged ranges and, for each range, the new numbers of its whole span and
/// of its existing parts.
pub(super) fn merge_parts(ranges: [(KeySpan, Vec<KeySpan>); 2]) -> (Vec<KeySpan>, [Vec<u32>; 2]) {
    let mut all: Vec<KeySpan> = Vec::new();
    let numbers = ranges.map(|(whole, parts)| {
        let spans = [whole].into_iter().chain(parts);
        let number = |part: KeySpan| {
            let known = all.iter().position(|known| *known == part);
            let at = known.unwrap_or_else(|| {
                all.push(part);
                all.len() - 1
            });
            u32::try_from(at + 1).unwrap_or(u32::MAX)
        };
        spans.map(number).collect()
    });
    (all, numbers)
}

/// The smallest interval that contains all `keys`, or `None` if there are none.
pub(super) fn bounding_interval<'a>(
    keys: impl IntoIterator<Item = &'a Bytes>,
) -> Option<KeyInterval> {
    let mut keys = keys.into_iter();
    let first = keys.next()?;
    let (mut min_key, mut max_key) = (first, first);
    for key in keys {
        min_key = min_key.min(key);
        max_key = max_key.max(key);
    }
    let end = [&max_key[..], &[0]].concat();
    Some(KeyInterval::new(min_key.clone(), end.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(revision: u64) -> DedupRecord {
        DedupRecord {
            revision: Revision(revision),
            succeeded: true,
            closed: false,
            count: 0,
            digest: 0,
        }
    }

    fn lookup(client: u64, sequence: u64, first_attempt: u64) -> DedupLookup {
        DedupLookup { client: ClientId(client), sequence, first_attempt, digest: 0 }
    }

    /// The verdict on write 5 of client 1 with this digest.
    fn verdict_on(windows: &DedupWindows, digest: u32) -> DedupVerdict {
        let write = lookup(1, 5, 1);
        windows.verdict(DedupLookup { digest, ..write }, || None)
    }

    fn digested(revision: u64, digest: u32) -> DedupRecord {
        DedupRecord { digest, ..result(revision) }
    }

    #[test]
    fn a_reused_request_id_is_detected_after_a_restart() {
        let mut windows = DedupWindows::default();
        windows.record(ClientId(1), 5, 1, digested(50, 7), 100);
        let stored = windows.take_dirty().remove(0).1;
        let windows = DedupWindows::restore(Revision::ZERO, Vec::new(), stored);
        let committed = DedupVerdict::Committed(digested(50, 7));
        let verdicts = [7, 0, 8].map(|digest| verdict_on(&windows, digest));
        assert_eq!(verdicts, [committed, committed, DedupVerdict::Reused]);
    }

    #[test]
    fn a_result_stored_without_a_digest_matches_every_retry() {
        let mut windows = DedupWindows::default();
        windows.record(ClientId(1), 5, 1, result(50), 100);
        assert_eq!(verdict_on(&windows, 8), DedupVerdict::Committed(result(50)));
    }

    #[test]
    fn after_a_merge_two_writes_with_one_request_id_each_find_their_result() {
        let stored = [digested(50, 7), digested(60, 8)].map(|result| {
            let mut side = DedupWindows::default();
            side.record(ClientId(1), 5, 1, result, 100);
            side.take_dirty().remove(0).1
        });
        let ranges = [("a", "m"), ("m", "z")].map(|(start, end)| (keys(start, end), Vec::new()));
        let (parts, numbers) = merge_parts(ranges);
        let mut windows =
            DedupWindows::restore(Revision::ZERO, parts, [merge_windows(stored, &numbers)]);
        assert_eq!(verdict_on(&windows, 7), DedupVerdict::Committed(digested(50, 7)));
        assert_eq!(verdict_on(&windows, 8), DedupVerdict::Committed(digested(60, 8)));
        assert_eq!(verdict_on(&windows, 9), DedupVerdict::Reused);
        // The first result leaves the window. Its retry must not be reported as having had no effect.
        windows.record(ClientId(1), 6, 1, result(70), 2);
        assert_eq!(verdict_on(&windows, 7), DedupVerdict::BelowWindow);
    }

    #[test]
    fn a_rejected_write_is_not_applied_after_its_client_is_evicted() {
        let mut windows = DedupWindows::default();
        windows.record(ClientId(1), 5, 1, digested(50, 7), 100);
        let rejected = DedupLookup { digest: 8, ..lookup(1, 5, 1_000_000) };
        windows.reject(rejected);
        for client in 2..=WINDOW_CLIENTS_MAX as u64 + 1 {
            windows.record(ClientId(client), 1, 1, result(2_000_000), 100);
        }
        assert_eq!(windows.verdict(rejected, || None), DedupVerdict::BelowWindow);
    }

    #[test]
    fn a_repeated_write_is_committed_once() {
        let mut windows = DedupWindows::default();
        assert_eq!(windows.verdict(lookup(1, 7, 10), || None), DedupVerdict::New);
        windows.record(ClientId(1), 7, 10, result(20), 100);
        assert_eq!(windows.verdict(lookup(1, 7, 10), || None), DedupVerdict::Committed(result(20)));
        assert_eq!(
            windows.verdict(lookup(1, 6, 10), || None),
            DedupVerdict::New,
            "pipelined, out of order"
        );
    }

    #[test]
    fn out_of_order_writes_are_found_and_lowest_evicted_first() {
        let mut windows = DedupWindows::default();
        for sequence in [5, 2, 9, 7, 3, 7] {
            windows.record(ClientId(1), sequence, 1, result(sequence), 3);
        }
        let verdicts = [3, 4, 5, 7, 8, 9].map(|it| windows.verdict(lookup(1, it, 1), || None));
        let [five, seven, nine] = [5, 7, 9].map(|it| DedupVerdict::Committed(result(it)));
        let (below, new) = (DedupVerdict::BelowWindow, DedupVerdict::New);
        assert_eq!(verdicts, [below, new, five, seven, new, nine]);
    }

    #[test]
    fn beyond_the_window_nothing_is_applied_again() {
        let mut windows = DedupWindows::default();
        for sequence in 1..=150 {
            windows.record(ClientId(1), sequence, 1, result(sequence), 100);
        }
        assert_eq!(windows.verdict(lookup(1, 50, 1), || None), DedupVerdict::BelowWindow);
        assert_eq!(windows.verdict(lookup(1, 51, 1), || None), DedupVerdict::Committed(result(51)));
        windows.validate().unwrap();
    }

    #[test]
    fn evicted_clients_are_rejected_by_first_attempt_time() {
        let mut windows = DedupWindows::default();
        for client in 0..=WINDOW_CLIENTS_MAX as u64 {
            windows.record(ClientId(client), 1, 900, result(1000 + client), 100);
        }
        assert_eq!(windows.verdict(lookup(0, 1, 900), || None), DedupVerdict::BelowWindow);
        let late = windows.floor().0 + 1;
        assert_eq!(windows.verdict(lookup(0, 2, late), || None), DedupVerdict::New);
        windows.validate().unwrap();
    }

    #[test]
    fn a_client_that_returns_after_its_eviction_gets_no_write_applied_twice() {
        let mut windows = DedupWindows::default();
        for client in 0..=WINDOW_CLIENTS_MAX as u64 {
            windows.record(ClientId(client), 1, 900, result(1000 + client), 100);
        }
        let late = windows.floor().0 + 1;
        windows.record(ClientId(0), 2, late, result(late + 1), 100);
        assert_eq!(windows.verdict(lookup(0, 1, 900), || None), DedupVerdict::BelowWindow);
    }

    #[test]
    fn floor_covers_first_attempts_from_fast_clocks() {
        let mut windows = DedupWindows::default();
        for client in 0..=WINDOW_CLIENTS_MAX as u64 {
            let ahead = 400_000 + client;
            windows.record(ClientId(client), 1, ahead, result(1000 + client), 100);
        }
        assert_eq!(windows.verdict(lookup(0, 1, 400_000), || None), DedupVerdict::BelowWindow);
    }

    #[test]
    fn window_survives_restore() {
        let mut windows = DedupWindows::default();
        for sequence in 1..=20 {
            windows.record(ClientId(sequence % 3), sequence, 1, result(sequence), 4);
        }
        let stored: Vec<ClientWindow> =
            windows.take_dirty().into_iter().filter_map(|(_, w)| w).collect();
        assert_eq!(DedupWindows::restore(windows.floor(), Vec::new(), stored), windows);
    }

    fn keys(start: &str, end: &str) -> KeySpan {
        KeySpan {
            start: Bytes::copy_from_slice(start.as_bytes()),
            end: Bytes::copy_from_slice(end.as_bytes()),
        }
    }

    #[test]
    fn window_does_not_grow_with_repeated_splits_and_merges() {
        let mut windows = DedupWindows::default();
        windows.record(ClientId(1), 5, 1, result(50), 100);
        let (mut window, mut parts) = (windows.take_dirty().remove(0).1, Vec::new());
        for _ in 0..5 {
            let halves = [keys("a", "m"), keys("m", "z")].map(|half| (half, parts.clone()));
            let (all, numbers) = merge_parts(halves);
            (window, parts) = (Some(merge_windows([window.clone(), window], &numbers)), all);
        }
        assert_eq!(window.unwrap().results.len(), 2);
    }

    #[test]
    fn merged_results_are_matched_by_key_span() {
        // Write 5 was a batch across both ranges that reached only the left one. Write 6 reached both.
        let mut sides = [DedupWindows::default(), DedupWindows::default()];
        sides[0].record(ClientId(1), 5, 1, result(50), 100);
        for (side, revision) in sides.iter_mut().zip([60, 61]) {
            side.record(ClientId(1), 6, 1, result(revision), 100);
        }
        let stored = sides.map(|mut side| side.take_dirty().pop().and_then(|(_, window)| window));
        let ranges = [("a", "m"), ("m", "z")].map(|(start, end)| (keys(start, end), Vec::new()));
        let (parts, numbers) = merge_parts(ranges);
        let window = merge_windows(stored, &numbers);
        let mut windows = DedupWindows::restore(Revision::ZERO, parts, [window]);
        let verdict = |windows: &DedupWindows, sequence, start, end| {
            let keys = keys(start, end).into();
            windows.verdict(lookup(1, sequence, 1), || Some(keys))
        };
        let committed = |revision| DedupVerdict::Committed(result(revision));
        assert_eq!(verdict(&windows, 5, "b", "c"), committed(50));
        assert_eq!(verdict(&windows, 5, "n", "o"), DedupVerdict::New);
        assert_eq!(verdict(&windows, 5, "b", "o"), DedupVerdict::BelowWindow);
        assert_eq!(verdict(&windows, 6, "n", "o"), committed(61));
        let whole = windows.verdict(lookup(1, 5, 1), || None);
        assert_eq!(whole, committed(50), "a transaction is decided by a single range");
        windows.record(ClientId(1), 5, 1, result(70), 100);
        assert_eq!(verdict(&windows, 5, "n", "o"), committed(70));
        windows.validate().unwrap();
    }
}
