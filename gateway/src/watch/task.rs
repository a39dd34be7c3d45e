//! The task of one watch: turns pages of events from its ranges into messages and progress notifications.
//!
//! At most one message is buffered for the client. While it waits, no more pages are requested.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_cluster::catalog::RangeView;
use quorate_eventual::VisiblePosition;
use quorate_proto::v1;
use quorate_raft::EventPosition;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, Revision, probe};
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tonic::Status;

use super::events::{PROMPT_PROGRESS_INTERVAL, Page, PageRequest};
use super::order::{Fetch, RevisionOrder};
use super::positions::{RangeCursor, successors};
use super::resume::{plain_positions, self_contained_position};
use super::source::{build_page_request, find_watched_range};
use super::stalls::{STALL_CHECK_INTERVAL, Stalls};
use super::tentative::TentativeRequest;
use super::uncommitted::UncommittedWrites;
use super::{StartPositions, WatchSpec};
use crate::request::errors::GatewayError;
use crate::watch::Watches;

/// The state of a running watch.
pub(super) struct WatchTask {
    watches: Arc<Watches>,
    spec: Arc<WatchSpec>,
    ranges: Vec<RangeCursor>,
    /// For each range, the position in its tentative events.
    tentative_positions: Vec<Option<VisiblePosition>>,
    uncommitted: UncommittedWrites,
    /// Ranges whose position has advanced since it was last sent to the client.
    advanced: BTreeSet<usize>,
    /// The number of ranges whose current position is not known yet.
    unpositioned: usize,
    /// Whether the request had neither a revision nor positions.
    starts_now: bool,
    phase: Phase,
    /// Set for a watch in revision order, once all its ranges have a position.
    order: Option<RevisionOrder>,
    /// `None`: the watch waits out any stall.
    stalls: Option<Stalls>,
    in_flight: FuturesUnordered<BoxFuture<'static, PageResult>>,
    arrived: VecDeque<PageResult>,
    progress: Interval,
    stall_checks: Interval,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Only ranges without a position are asked.
    Positioning,
    /// All ranges are read, but the first message has not been sent.
    Opening,
    Open,
}

/// The response to one request for a page.
struct PageResult {
    /// The index of the range's cursor.
    index: usize,
    /// Whether the request only waited for events, and had no revision to close.
    was_poll: bool,
    page: Result<Page, GatewayError>,
}

fn ticks(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

impl WatchTask {
    pub(super) fn new(
        watches: Arc<Watches>,
        spec: WatchSpec,
        starts: StartPositions,
        stalls: Option<Stalls>,
    ) -> WatchTask {
        WatchTask {
            watches,
            tentative_positions: vec![None; starts.len()],
            uncommitted: UncommittedWrites::default(),
            // A keyspace without a log has no positions.
            advanced: (0..starts.len()).filter(|_| !spec.is_eventual).collect(),
            unpositioned: starts.iter().filter(|source| source.position.is_none()).count(),
            starts_now: starts.iter().all(|source| source.position.is_none()),
            phase: Phase::Positioning,
            order: None,
            stalls,
            in_flight: FuturesUnordered::new(),
            arrived: VecDeque::new(),
            progress: ticks(spec.progress_interval),
            stall_checks: ticks(STALL_CHECK_INTERVAL),
            ranges: starts,
            spec: Arc::new(spec),
        }
    }

    /// Sends messages until the client disconnects, or until one is an error.
    pub(super) async fn run(mut self, sender: mpsc::Sender<Result<v1::WatchResponse, Status>>) {
        let mut stopping = self.watches.lifecycle.watch_stop();
        self.follow(0..self.ranges.len());
        loop {
            // Backpressure: request nothing until the client has received the previous message. Requests in
            // flight must still finish, because they may hold one of the node's permits to read history.
            let permit = tokio::select! {
                biased;
                permit = sender.reserve() => permit,
                Some(result) = self.in_flight.next() => {
                    self.arrived.push_back(result);
                    continue;
                }
            };
            let Ok(permit) = permit else { return };
            let message = tokio::select! {
                biased;
                () = sender.closed() => return,
                _ = stopping.wait_for(|stop| *stop) => Err(GatewayError::Stopping),
                message = self.next_message() => message,
            };
            let is_final = message.is_err();
            permit.send(message.map_err(Status::from));
            if is_final {
                return;
            }
        }
    }

    async fn next_message(&mut self) -> Result<v1::WatchResponse, GatewayError> {
        loop {
            while let Some(result) = self.arrived.pop_front() {
                if let Some(message) = self.process_result(result)? {
                    return Ok(message);
                }
            }
            if let Some(message) = self.try_open().or_else(|| self.release_in_order()) {
                return Ok(message);
            }
            let next_round = self.request_in_order();
            let round =
                async { tokio::time::sleep_until(next_round.unwrap_or_else(Instant::now)).await };
            tokio::select! {
                biased;
                _ = self.stall_checks.tick() => self.check_stalls()?,
                _ = self.progress.tick(), if self.phase == Phase::Open => return Ok(self.progress_message()),
                Some(result) = self.in_flight.next() => {
                    self.arrived.push_back(result);
                    // A merge step visits all ranges, so take one step for all pages that are ready.
                    while let Some(Some(result)) = self.in_flight.next().now_or_never() {
                        self.arrived.push_back(result);
                    }
                }
                () = round, if next_round.is_some() => {}
            }
        }
    }

    fn check_stalls(&mut self) -> Result<(), GatewayError> {
        let Some(stalls) = &mut self.stalls else {
            return Ok(());
        };
        let active = self.ranges.iter().filter(|cursor| !cursor.has_ended);
        stalls.check(&self.watches, &self.spec, active.map(|it| it.range))
    }

    /// Starts to read some ranges, as far as the phase allows.
    fn follow(&mut self, indexes: Range<usize>) {
        for index in indexes {
            let cursor = &self.ranges[index];
            if cursor.has_ended {
                continue;
            }
            if let Some(order) = &mut self.order {
                order.add(index, cursor);
            } else if self.phase != Phase::Positioning || cursor.position.is_none() {
                self.request_page(index);
            }
        }
    }

    /// Returns the first message, once it is due.
    fn try_open(&mut self) -> Option<v1::WatchResponse> {
        if self.phase == Phase::Positioning && self.unpositioned == 0 {
            self.phase = Phase::Opening;
            if self.spec.is_ordered {
                // Ranges that started at different revisions could deliver a part of a transaction.
                let newest = self.ranges.iter().map(RangeCursor::complete_revision).max();
                let start = newest.filter(|_| self.starts_now).unwrap_or_default();
                self.order = Some(RevisionOrder::new(self.spec.key_prefix_bytes, start));
            }
            self.follow(0..self.ranges.len());
        }
        if self.phase != Phase::Opening {
            return None;
        }
        if let Some(order) = &self.order {
            if !order.has_started() {
                return None;
            }
            order.advance(&mut self.ranges, &mut self.advanced);
        }
        self.phase = Phase::Open;
        Some(self.progress_message())
    }

    /// Handles a range's response. Returns a message if its events need not wait for other ranges.
    fn process_result(
        &mut self,
        result: PageResult,
    ) -> Result<Option<v1::WatchResponse>, GatewayError> {
        let (index, cursor) = (result.index, &self.ranges[result.index]);
        let range = cursor.range;
        let mut page = match result.page {
            _ if cursor.has_ended => return Ok(None),
            Ok(page) => page,
            Err(GatewayError::RangeEnded { .. }) => {
                probe!("watch: continued in the successors");
                return self.end_range(index).map(|()| None);
            }
            Err(error) => return Err(error),
        };
        if is_planted(Bug::WatchWholeRevisions) {
            page.position = EventPosition::after(page.position.revision);
        }
        let (mut is_stalled, mut message) = (page.is_isolated, None);
        if let Some(order) = &mut self.order {
            is_stalled |= order.accept(index, cursor, page, result.was_poll);
        } else {
            message = self.process_page(index, page);
            if self.phase != Phase::Positioning {
                self.request_page(index);
            }
        }
        if let Some(stalls) = &mut self.stalls {
            stalls.record(range, is_stalled);
        }
        Ok(message)
    }

    /// Builds the next message of a watch in revision order, if any events are ready.
    fn release_in_order(&mut self) -> Option<v1::WatchResponse> {
        let order = self.order.as_mut().filter(|_| self.phase == Phase::Open)?;
        let is_lagging = |it: &RangeCursor| !it.has_ended && !it.lagging.is_empty();
        let was_lagging = self.ranges.iter().any(is_lagging);
        let release = order.release(&mut self.ranges, self.watches.admission.watch_events_max());
        order.advance(&mut self.ranges, &mut self.advanced);
        if release.events.is_empty() {
            return None;
        }
        Some(self.events_message(release.events, release.ranges, was_lagging))
    }

    /// Requests the pages that a watch in revision order needs. Returns when it will need more.
    fn request_in_order(&mut self) -> Option<Instant> {
        let order = self.order.as_mut()?;
        let next_round = order.start_round(Instant::now());
        let events_max = self.watches.admission.watch_events_max();
        for Fetch { index, after, through } in order.fetches() {
            let next = (Some(after), None);
            let mut request =
                build_page_request(&self.spec, next, None, self.ranges.len(), events_max);
            if through.is_some() {
                // The whole watch waits for this page, so a lost request must be noticed soon.
                (request.through, request.wait) = (through, PROMPT_PROGRESS_INTERVAL / 2);
            }
            self.send_request(index, request);
        }
        next_round
    }

    /// Replaces a range that has split or merged with its successors.
    fn end_range(&mut self, index: usize) -> Result<(), GatewayError> {
        let range = self.ranges[index].range;
        let mut successors = self.continue_in_successors(index);
        let is_waiting = |cursor: &RangeCursor| cursor.has_ended && !cursor.is_superseded;
        // The other parent of a merge may have no request in flight: its events wait for the first parent.
        while self.spec.is_ordered && self.ranges.iter().any(is_waiting) {
            let other = self.find_ended().ok_or(GatewayError::RangeMoved { range })?;
            successors.end = self.continue_in_successors(other).end;
        }
        // Per range, the other parent is read to its end first.
        if successors.is_empty() && !(self.phase == Phase::Open && is_waiting(&self.ranges[index]))
        {
            return Err(GatewayError::RangeEnded { range, handle: None });
        }
        self.follow(successors);
        Ok(())
    }

    /// The index of a range that the watch still follows, although it has ended according to the catalog.
    fn find_ended(&self) -> Option<usize> {
        let catalog = self.watches.node.catalog();
        let keyspace = catalog.keyspace(&self.spec.keyspace);
        self.ranges.iter().position(|cursor| {
            let found = || find_watched_range(keyspace, &self.spec, cursor.range);
            !cursor.has_ended && matches!(found(), Err(GatewayError::RangeEnded { .. }))
        })
    }

    /// Continues in the successors of a range that has ended, at its position, since they inherit its
    /// history. Returns their indexes among the watch's ranges.
    fn continue_in_successors(&mut self, index: usize) -> Range<usize> {
        let catalog = self.watches.node.catalog();
        if let Some(order) = &mut self.order {
            order.remove(index);
        }
        let ended = &mut self.ranges[index];
        ended.has_ended = true;
        self.unpositioned -= usize::from(ended.position.is_none());
        let first = self.ranges.len();
        if let Some(keyspace) = catalog.keyspace(&self.spec.keyspace) {
            let spec = &self.spec;
            let covered = |range: &RangeView| spec.interval(keyspace, range);
            let successors = successors(&mut self.ranges, keyspace, covered);
            self.unpositioned +=
                successors.iter().filter(|successor| successor.position.is_none()).count();
            self.uncommitted.reassign(|key| {
                let range = keyspace.route(key).0.id;
                successors.iter().any(|it| it.range == range).then_some(range)
            });
            // Only ranges without a log inherit the window of tentative events, and they do not merge.
            let position = self.tentative_positions[index].filter(|_| spec.is_eventual);
            let parent = self.ranges[index].range;
            for successor in &successors {
                self.tentative_positions.push(position);
                if let Some(position) = position {
                    self.uncommitted.continue_in(parent, successor.range);
                    let source = NodeId(position.actor.disk);
                    self.watches.router.record_served_by(successor.range, source);
                }
            }
            self.ranges.extend(successors);
        }
        if !self.spec.is_eventual {
            self.advanced.extend(first..self.ranges.len());
        }
        first..self.ranges.len()
    }

    /// Asks for the page after a range's cursor.
    fn request_page(&self, index: usize) {
        let (range, next) = (self.ranges[index].range, self.ranges[index].next());
        let spec = &self.spec;
        let events_max = self.watches.admission.watch_events_max();
        let tentative = spec.tentative.then(|| TentativeRequest {
            after: self.tentative_positions[index],
            awaits_commit: self.uncommitted.has_waiting(range),
        });
        let request = build_page_request(spec, next, tentative, self.ranges.len(), events_max);
        self.send_request(index, request);
    }

    fn send_request(&self, index: usize, mut request: PageRequest) {
        let (watches, spec) = (self.watches.clone(), Arc::clone(&self.spec));
        let range = self.ranges[index].range;
        // Only a response shows that an idle range has recovered.
        if self.stalls.as_ref().is_some_and(|it| it.contains(range)) {
            request.wait = request.wait.min(STALL_CHECK_INTERVAL);
        }
        self.in_flight.push(Box::pin(async move {
            PageResult {
                index,
                was_poll: request.through.is_none(),
                page: watches.next_page(&spec, range, &request).await,
            }
        }));
    }

    /// Advances a range past a page, and builds the message for its events, if there are any.
    fn process_page(&mut self, index: usize, mut page: Page) -> Option<v1::WatchResponse> {
        let settled = self.filter_tentative(index, &mut page);
        let tentative_skipped = std::mem::take(&mut self.uncommitted.skipped);
        let source = &mut self.ranges[index];
        if source.position.is_none() {
            self.unpositioned -= 1;
        }
        let before = source.next();
        let was_lagging = !source.lagging.is_empty();
        source.advance(&mut page);
        if before != source.next() && !self.spec.is_eventual {
            self.advanced.insert(index);
        }
        if page.events.is_empty() && settled.is_empty() && tentative_skipped == 0 {
            return None;
        }
        let reported = BTreeSet::from_iter((!self.spec.is_eventual).then_some(index));
        Some(v1::WatchResponse {
            settled,
            tentative_skipped,
            ..self.events_message(page.events, reported, was_lagging)
        })
    }

    /// Builds a message with events, and with the positions of the ranges `reported`.
    fn events_message(
        &mut self,
        events: Vec<v1::WatchEvent>,
        mut reported: BTreeSet<usize>,
        was_lagging: bool,
    ) -> v1::WatchResponse {
        // Moving the position of an ancestor must not move ranges that the client knows only by that ancestor.
        if was_lagging {
            reported.append(&mut self.advanced);
        }
        for index in &reported {
            self.advanced.remove(index);
        }
        if let Some(stalls) = &mut self.stalls {
            stalls.record_delivery();
        }
        metrics::counter!("quorate_watch_events_total").increment(events.len() as u64);
        v1::WatchResponse {
            events,
            positions: self.client_positions(reported),
            complete_revision: self.complete_revision().0,
            ..v1::WatchResponse::default()
        }
    }

    /// Filters a page's tentative events to those that the client should receive. Returns the dots of earlier
    /// tentative events that are now settled.
    fn filter_tentative(&mut self, index: usize, page: &mut Page) -> Vec<String> {
        let (Some(found), range) = (page.tentative.take(), &self.ranges[index].range) else {
            return Vec::new();
        };
        self.tentative_positions[index] = Some(found.position);
        self.uncommitted.skipped += found.missed;
        metrics::counter!("quorate_watch_tentative_skipped_total").increment(found.missed);
        if self.spec.is_eventual {
            let actor = found.position.actor;
            self.uncommitted.admit_without_log(*range, actor, &mut page.events);
            return Vec::new();
        }
        self.uncommitted.admit(*range, &mut page.events);
        let committed = found.committed.unwrap_or_default();
        self.uncommitted.settle(*range, &committed)
    }

    /// Builds a progress notification.
    fn progress_message(&mut self) -> v1::WatchResponse {
        let moved = std::mem::take(&mut self.advanced);
        v1::WatchResponse {
            events: Vec::new(),
            positions: self.client_positions(moved),
            complete_revision: self.complete_revision().0,
            ..v1::WatchResponse::default()
        }
    }

    /// The positions of some of the watch's ranges, as the client receives them.
    fn client_positions(&self, indexes: BTreeSet<usize>) -> Vec<v1::WatchPosition> {
        let cursors = indexes.into_iter().map(|index| &self.ranges[index]);
        let cursors: Vec<&RangeCursor> = cursors.filter(|cursor| !cursor.is_superseded).collect();
        if !self.spec.supports_splits {
            return plain_positions(&self.spec, &cursors, &self.ranges);
        }
        let active = self.ranges.iter().filter(|cursor| !cursor.is_superseded);
        let active = active.count();
        let position = |cursor| self_contained_position(&self.spec, cursor, active);
        cursors.into_iter().filter_map(position).collect()
    }

    /// The revision up to which all events of all ranges were sent.
    fn complete_revision(&self) -> Revision {
        // Ended ranges count until their successors have taken over their positions.
        let active = self.ranges.iter().filter(|source| !source.is_superseded);
        active.map(RangeCursor::complete_revision).min().unwrap_or(Revision::ZERO)
    }
}
