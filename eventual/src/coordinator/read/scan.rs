//! Scans: reads pages from as many primaries as the level requires, and joins them key by key.
//!
//! Each page carries the base of its replica's clock, which decides whether a key missing from that page was
//! deleted or has not arrived yet. Stand-ins do not take part, because they cannot prove absence.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_proto::internal::{
    KeyState as WireState, Page, PageOf, eventual_request::Request, eventual_response::Response,
    page, page::Only,
};
use quorate_storage::engine::{IndexPage, IndexRequest};
use quorate_types::causal::{Dots, KeyState};
use quorate_types::query::IndexPlace;
use quorate_types::{Copies, KeyInterval, NodeId, RangeId};
use tokio::time::Instant;

use crate::coordinator::read::{Reader, SESSION_BACKOFF, SESSION_BACKOFF_MAX};
use crate::error::{EventualError, unexpected};
use crate::replica::{Replica, ViewPage};
use crate::request::{Fallback, SessionRequirement};
use crate::wire::{dots_from_wire, dots_to_wire};

/// Replicas that have had less time than this for a page are not reported as missing.
const PAGE_TIME_MIN: Duration = Duration::from_millis(100);
/// Most rows of a page.
const PAGE_ROWS_MAX: usize = 10_000;
/// Most bytes of a page; the row that crosses it is the last.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// A request for one page of keys.
#[derive(Clone, Debug)]
pub struct ScanRequest {
    /// The range to scan.
    pub range: RangeId,
    /// The first encoded key.
    pub start: Bytes,
    /// The exclusive end, as an encoded key; empty for the end of the range.
    pub end: Bytes,
    /// Whether to scan in descending order.
    pub reverse: bool,
    /// Most rows in the page.
    pub rows_max: usize,
    /// Most bytes; the row that crosses it is the last.
    pub bytes_max: usize,
    /// How many primaries must respond.
    pub copies: Copies,
    /// The writes that the responses must cover together.
    pub wanted: SessionRequirement,
    /// When the scan times out.
    pub deadline: Instant,
}

/// One page of a scan's result.
#[derive(Clone, Debug, Default)]
pub struct ScanResult {
    /// Keys that some replica has, in the scan's order, deleted ones included.
    pub rows: Vec<(Bytes, KeyState)>,
    /// Where to resume: the next start, or the next end if reverse. `None` if the scan is complete.
    pub resume: Option<Bytes>,
    /// The primaries that took part.
    pub replicas: Vec<NodeId>,
    /// The page's causal context: all dots that those primaries know for the range or for these keys.
    pub context: Dots,
    /// The session's dots that no response covered, as in `ReadResult`.
    pub missing: Dots,
    /// In a `mixed` range, whether the page may contain uncommitted changes.
    pub tentative: bool,
    /// Why the page may lack a write at an overlapping level.
    pub fallback: Option<Fallback>,
    /// The staleness estimate, as in `ReadResult`.
    pub visible_after: Option<Duration>,
}

/// One replica's page.
struct ReplicaPage {
    node: NodeId,
    states: BTreeMap<Bytes, KeyState>,
    base: Dots,
    resume: Option<Bytes>,
    /// The session's dots that the replica does not know.
    missing: Dots,
    tentative: bool,
    /// Whether the replica caught up with the log first.
    is_caught_up: bool,
    /// Index entries, if they were requested.
    entries: Vec<Bytes>,
}

impl Reader {
    /// Reads a page.
    pub(crate) async fn scan(&self, request: ScanRequest) -> Result<ScanResult, EventualError> {
        let (parts, done) = self.gather(&request, None).await?;
        Ok(join_pages(parts, request.reverse, done))
    }

    /// Reads the given sorted keys instead of the request's interval.
    pub(crate) async fn scan_keys(
        &self,
        request: &ScanRequest,
        keys: Vec<Bytes>,
    ) -> Result<ScanResult, EventualError> {
        let only = Only::Keys(page::Keys { keys });
        let (parts, done) = self.gather(request, Some(&only)).await?;
        Ok(join_pages(parts, false, done))
    }

    /// The union of the queried primaries' index entries for keys in the request's interval, starting at
    /// `from` and below the stored term `end_term`. Use [`Reader::scan_keys`] to check whether such a
    /// value is live.
    pub(crate) async fn entries(
        &self,
        request: &ScanRequest,
        index: u64,
        (from, end_term): (&IndexPlace, &Bytes),
    ) -> Result<(IndexPage, Option<Fallback>), EventualError> {
        let only =
            Only::Entries(page::Entries { index, from: from.encode(), end_term: end_term.clone() });
        let (parts, done) = self.gather(request, Some(&only)).await?;
        let pages = parts.iter().map(|part| {
            Ok(IndexPage {
                entries: part.entries.iter().map(decode_position).collect::<Result<_, _>>()?,
                resume: part.resume.as_ref().map(decode_position).transpose()?,
            })
        });
        let pages = pages.collect::<Result<Vec<_>, EventualError>>()?;
        Ok((IndexPage::merge(pages), done.fallback))
    }

    /// Fetches pages from as many primaries as the request requires. The result has no rows yet.
    async fn gather(
        &self,
        request: &ScanRequest,
        only: Option<&Only>,
    ) -> Result<(Vec<ReplicaPage>, ScanResult), EventualError> {
        let started = Instant::now();
        loop {
            match self.gather_once(request, only).await {
                Err(EventualError::TooFewResponses { .. })
                    if self
                        .replicas
                        .await_takeover(request.range, started, request.deadline, false)
                        .await => {}
                Err(EventualError::TooFewResponses { .. })
                    if request.deadline <= Instant::now().min(started + PAGE_TIME_MIN) =>
                {
                    return Err(EventualError::TimedOut);
                }
                gathered => return gathered,
            }
        }
    }

    async fn gather_once(
        &self,
        request: &ScanRequest,
        only: Option<&Only>,
    ) -> Result<(Vec<ReplicaPage>, ScanResult), EventualError> {
        let placement = self.host.placement(request.range)?;
        let required = placement.holders.required_copies(request.copies)?;
        let me = self.host.node;
        let targets = self.host.targets(&placement.holders);
        // The last in the list is asked first.
        let mut candidates: Vec<NodeId> = targets.primaries.iter().rev().copied().collect();
        if placement.holders.is_primary(me) {
            // Ask the local replica first: it needs no round trip.
            candidates.push(me);
        }
        let all_primaries = candidates.clone();
        candidates.retain(|node| placement.holders.counts(request.copies, me, *node));
        if candidates.len() < required {
            return Err(EventualError::Unreachable {
                range: request.range,
                required,
                reachable: candidates.len(),
                missing: targets.missing,
            });
        }
        let best_effort_at = request.wanted.best_effort_after.unwrap_or(request.deadline);
        let mut pause = SESSION_BACKOFF;
        let needs_log = placement.overlaps_majority(request.copies);
        let mut with_log_tail = needs_log && !self.logs.is_log_reachable(request.range);
        loop {
            let query = PageQuery { request, only, with_log_tail };
            let parts = parts(self, query, candidates.clone(), required).await?;
            let is_behind_log = needs_log && !parts.iter().any(|part| part.is_caught_up);
            if is_behind_log && !std::mem::replace(&mut with_log_tail, true) {
                continue;
            }
            let missing_dots =
                parts.iter().fold(request.wanted.dots.clone(), |missing_dots, part| {
                    missing_dots.intersection(&part.missing)
                });
            let retry_at = Instant::now() + pause;
            if missing_dots.is_empty()
                || request.wanted.best_effort_after.is_some() && retry_at >= best_effort_at
            {
                if is_behind_log {
                    // Fails if the range has ended.
                    self.host.placement(request.range)?;
                }
                let gathered = ScanResult {
                    fallback: (is_behind_log && placement.overlaps_log(request.copies))
                        .then_some(Fallback::Leader),
                    missing: missing_dots,
                    visible_after: self.visible_after(request.range, &placement.holders, required),
                    ..ScanResult::default()
                };
                return Ok((parts, gathered));
            }
            if retry_at >= request.deadline {
                return Err(EventualError::SessionBehind {
                    range: request.range,
                    missing: Box::new(missing_dots),
                    queried: parts.iter().map(|part| part.node).collect(),
                });
            }
            tokio::time::sleep_until(retry_at).await;
            // By now, a healthy log would have applied the session's writes.
            with_log_tail |= pause == SESSION_BACKOFF_MAX;
            pause = SESSION_BACKOFF_MAX.min(pause * 2);
            candidates =
                all_primaries.iter().copied().filter(|it| self.host.can_reach(*it)).collect();
        }
    }

    /// Builds this primary's response to a page request.
    pub(crate) async fn serve_page(
        &self,
        replica: &Replica,
        page: &Page,
    ) -> Result<PageOf, EventualError> {
        let timeout = Duration::from_millis(page.catch_up_ms.into());
        let is_caught_up = self.logs.catch_up_with_log(replica.range, None, timeout).await;
        if page.with_log_tail {
            replica.check_filled()?;
            replica.copy_log_tail().await?;
        }
        let rows = usize::try_from(page.rows_max).unwrap_or(usize::MAX);
        let bytes = usize::try_from(page.bytes_max).unwrap_or(usize::MAX);
        // Check before reading the rows, so that they are at least as new.
        let missing = replica.missing_dots(&dots_from_wire(&page.wanted)?)?;
        let (rows, bytes) = (rows.clamp(1, PAGE_ROWS_MAX), bytes.clamp(1, PAGE_BYTES_MAX));
        if !matches!(page.only, Some(Only::Keys(_))) {
            let keys = KeyInterval::new(page.start.clone(), page.end.clone());
            replica.show_in_transit(|key| keys.contains(key))?;
        }
        let interval = (&page.start, &page.end, page.reverse);
        let mut entries = Vec::new();
        let page = match &page.only {
            Some(Only::Keys(only)) => replica.view_of_keys(&only.keys, bytes)?,
            Some(Only::Entries(only)) => {
                let found = replica.entries(&IndexRequest {
                    index: only.index,
                    from: decode_position(&only.from)?,
                    end_term: only.end_term.clone(),
                    keys: KeyInterval::new(page.start.clone(), page.end.clone()),
                    at: None,
                    entries_max: rows,
                })?;
                entries.extend(found.entries.iter().map(IndexPlace::encode));
                ViewPage {
                    resume: found.resume.as_ref().map(IndexPlace::encode),
                    ..ViewPage::default()
                }
            }
            None => replica.scan_view(interval, rows, bytes)?,
        };
        let states =
            page.states.into_iter().map(|(key, state)| WireState { key, state: state.encode() });
        Ok(PageOf {
            states: states.collect(),
            base: KeyState::new([], page.base).encode(),
            resume: page.resume.unwrap_or_default(),
            missing: Some(dots_to_wire(&missing)),
            tentative: page.tentative,
            is_caught_up,
            entries,
        })
    }
}

/// What each primary is asked for.
#[derive(Clone, Copy)]
struct PageQuery<'a> {
    request: &'a ScanRequest,
    only: Option<&'a Only>,
    /// The log is not waited for. See `Fetch::with_log_tail`.
    with_log_tail: bool,
}

fn decode_position(encoded: &Bytes) -> Result<IndexPlace, EventualError> {
    IndexPlace::decode(encoded)
        .ok_or_else(|| EventualError::Peer("invalid index position".to_owned()))
}

/// Fetches pages from at least `copies` primaries, and from more until they cover the session's writes.
async fn parts(
    reader: &Reader,
    query: PageQuery<'_>,
    mut candidates: Vec<NodeId>,
    copies: usize,
) -> Result<Vec<ReplicaPage>, EventualError> {
    let request = query.request;
    // A primary that has not returned its page by then may have just failed, so the next one is asked too.
    let hedge_delay = reader.host.step_timeout_max(&*reader.host.placement(request.range)?);
    let mut pending = FuturesUnordered::new();
    let mut parts: Vec<ReplicaPage> = Vec::new();
    let mut missing = request.wanted.dots.clone();
    loop {
        let enough = parts.len() >= copies;
        if enough && missing.is_empty() {
            break;
        }
        let needed = if enough { parts.len() + 1 } else { copies };
        while parts.len() + pending.len() < needed
            && let Some(node) = candidates.pop()
        {
            pending.push(part(reader, node, query));
        }
        tokio::select! {
            () = tokio::time::sleep(hedge_delay), if !candidates.is_empty() => {
                pending.extend(candidates.pop().map(|node| part(reader, node, query)));
            }
            part = pending.next() => match part {
                Some(Ok(part)) => {
                    missing = missing.intersection(&part.missing);
                    parts.push(part);
                }
                Some(Err(error)) => tracing::debug!(%error, "failed to fetch page"),
                None => break,
            },
            () = tokio::time::sleep_until(request.deadline) => break,
        }
    }
    if parts.len() < copies {
        return Err(EventualError::TooFewResponses {
            range: request.range,
            required: copies,
            responded: parts.len(),
        });
    }
    Ok(parts)
}

async fn part(
    reader: &Reader,
    node: NodeId,
    PageQuery { request, only, with_log_tail }: PageQuery<'_>,
) -> Result<ReplicaPage, EventualError> {
    let placement = reader.host.placement(request.range)?;
    // One primary that has caught up with the log is enough, and the local one is always asked.
    let serves_locally =
        || reader.replicas.get(request.range).is_ok_and(|it| it.permits(&placement).serves);
    let must_catch_up = !with_log_tail
        && placement.overlaps_majority(request.copies)
        && (node == reader.host.node || !serves_locally());
    let log_timeout = must_catch_up.then(|| reader.host.step_timeout(&placement, request.deadline));
    let page = Page {
        catch_up_ms: log_timeout.map_or(0, |timeout| timeout.as_millis() as u32),
        start: request.start.clone(),
        end: request.end.clone(),
        reverse: request.reverse,
        rows_max: u32::try_from(request.rows_max).unwrap_or(u32::MAX),
        bytes_max: u32::try_from(request.bytes_max).unwrap_or(u32::MAX),
        wanted: dots_to_wire(&request.wanted.dots),
        only: only.cloned(),
        with_log_tail,
    };
    let response = if node == reader.host.node {
        reader.serve_page(&*reader.replicas.get(request.range)?, &page).await?
    } else {
        let page_request = Request::Page(page);
        match reader.transport.call_for_client(node, request.range, page_request, || true).await? {
            Response::PageOf(response) => response,
            _ => return Err(unexpected()),
        }
    };
    let states = response.states.into_iter().map(|WireState { key, state }| {
        let state = KeyState::decode(&state)?;
        Ok((key, state))
    });
    Ok(ReplicaPage {
        node,
        tentative: response.tentative,
        is_caught_up: response.is_caught_up,
        entries: response.entries,
        states: states.collect::<Result<_, EventualError>>()?,
        base: KeyState::decode(&response.base)?.context().clone(),
        resume: (!response.resume.is_empty()).then_some(response.resume),
        missing: match &response.missing {
            Some(missing) => dots_from_wire(missing)?,
            None => request.wanted.dots.clone(),
        },
    })
}

/// Joins pages up to the last key that all of them cover, and adds them to `result`.
fn join_pages(parts: Vec<ReplicaPage>, reverse: bool, result: ScanResult) -> ScanResult {
    let bounds = parts.iter().filter_map(|part| part.resume.clone());
    let resume = if reverse { bounds.max() } else { bounds.min() };
    let within = |key: &Bytes| {
        resume.as_ref().is_none_or(|bound| if reverse { key >= bound } else { key < bound })
    };
    let keys = parts.iter().flat_map(|part| part.states.keys()).filter(|key| within(key));
    let mut rows: BTreeMap<_, _> = keys.map(|key| (key.clone(), KeyState::default())).collect();
    for (key, row) in &mut rows {
        for part in &parts {
            match part.states.get(key) {
                Some(state) => row.join(state),
                None => row.join(&KeyState::new([], part.base.clone())),
            }
        }
    }
    let mut context = Dots::new();
    let bases = parts.iter().map(|part| &part.base);
    for known in bases.chain(rows.values().map(KeyState::context)) {
        context.union(known);
    }
    let mut rows: Vec<_> = rows.into_iter().collect();
    if reverse {
        rows.reverse();
    }
    ScanResult {
        rows,
        resume,
        replicas: parts.iter().map(|part| part.node).collect(),
        context,
        tentative: parts.iter().any(|part| part.tentative),
        ..result
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::Author;

    use quorate_types::Timestamp;
    use quorate_types::causal::{Actor, Dot, Value};

    use super::*;

    fn dot(counter: u64) -> Dot {
        Dot::new(Actor { disk: 1, start: 1 }, counter)
    }

    fn state(counter: u64) -> KeyState {
        let value = Value {
            payload: Bytes::from_static(b"v"),
            timestamp: Timestamp(1),
            expiry: None,
            author: Author::NONE,
            attempt: None,
            amendments: Default::default(),
        };
        KeyState::new([(dot(counter), value)], Dots::new())
    }

    fn part(
        node: u64,
        states: &[(&'static str, u64)],
        seen: u64,
        resume: Option<&'static str>,
    ) -> ReplicaPage {
        let mut base = Dots::new();
        for counter in 1..=seen {
            base.insert(dot(counter));
        }
        ReplicaPage {
            node: NodeId(node),
            states: states
                .iter()
                .map(|(key, counter)| (Bytes::from_static(key.as_bytes()), state(*counter)))
                .collect(),
            base,
            resume: resume.map(|key| Bytes::from_static(key.as_bytes())),
            missing: Dots::new(),
            tentative: false,
            is_caught_up: false,
            entries: Vec::new(),
        }
    }

    #[test]
    fn key_deleted_on_the_other_replica_has_no_values() {
        let ours = part(1, &[("a", 1), ("b", 2)], 2, None);
        let theirs = part(2, &[("a", 1)], 2, None);
        let done = join_pages(vec![ours, theirs], false, ScanResult::default());
        let live: Vec<_> = done.rows.iter().map(|(_, row)| row.live().len()).collect();
        assert_eq!(live, [1, 0]);
    }

    #[test]
    fn key_unknown_to_the_other_replica_is_returned() {
        let ours = part(1, &[("a", 1), ("b", 2)], 2, None);
        let theirs = part(2, &[("a", 1)], 1, None);
        let done = join_pages(vec![ours, theirs], false, ScanResult::default());
        assert!(done.rows.iter().all(|(_, row)| row.live().len() == 1));
    }

    #[test]
    fn pages_are_joined_as_far_as_all_of_them_reach() {
        let ours = part(1, &[("a", 1), ("c", 3)], 3, None);
        let theirs = part(2, &[("a", 1), ("b", 2)], 3, Some("c"));
        let done = join_pages(vec![ours, theirs], false, ScanResult::default());
        assert_eq!(done.resume, Some(Bytes::from_static(b"c")));
        let keys: Vec<_> = done.rows.iter().map(|(key, _)| key.clone()).collect();
        assert_eq!(keys, ["a", "b"]);
    }
}
