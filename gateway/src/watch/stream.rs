//! The stream of one watch: pages of events from its ranges, and progress notifications.
//!
//! At most one message is buffered for the client. While it waits, no more pages are requested.

use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, Stream, StreamExt};
use quorate_cluster::catalog::RangeView;
use quorate_cluster::version::SELF_CONTAINED_POSITIONS_VERSION;
use quorate_eventual::VisiblePosition;
use quorate_proto::v1;
use quorate_proto::v1::watch_server::Watch;
use quorate_raft::EventPosition;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId, Revision};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use tonic::{Response, Status};

use super::events::Page;
use super::positions::{RangeCursor, successors};
use super::resume::{plain_positions, self_contained_position, start_positions};
use super::source::build_page_request;
use super::tentative::TentativeRequest;
use super::uncommitted::UncommittedWrites;
use super::{StartPositions, WatchSpec};
use crate::access::Principal;
use crate::gateway::Gateway;
use crate::request::context::address_of;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::state::watch::limits::WatchPermit;

/// Default interval between progress notifications.
const PROGRESS_INTERVAL_DEFAULT: Duration = Duration::from_secs(5);
/// The intervals that a client may request.
const PROGRESS_INTERVAL_MS: std::ops::RangeInclusive<u32> = 100..=600_000;
/// With this header, a watch returns secrets encrypted. Links send it, because they store what they receive.
const STORED_VALUES_HEADER: &str = "quorate-stored-values";

/// The `Watch` service of one node.
#[derive(Clone, Debug)]
pub struct WatchService {
    gateway: Gateway,
}

impl WatchService {
    /// Creates the service for a gateway.
    pub fn new(gateway: Gateway) -> WatchService {
        WatchService { gateway }
    }
}

/// The messages of one watch.
pub struct WatchMessages {
    queue: mpsc::Receiver<Result<v1::WatchResponse, Status>>,
    /// The gateway that decrypts secrets; `None`: values are returned as stored.
    decryptor: Option<Gateway>,
}

impl Stream for WatchMessages {
    type Item = Result<v1::WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, task: &mut TaskContext<'_>) -> Poll<Option<Self::Item>> {
        let mut next = ready!(self.queue.poll_recv(task));
        if let (Some(gateway), Some(Ok(message))) = (&self.decryptor, &mut next)
            && let Err(error) = gateway.open_events(message)
        {
            next = Some(Err(error.into()));
        }
        Poll::Ready(next)
    }
}

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = WatchMessages;

    async fn watch(
        &self,
        request: tonic::Request<v1::WatchRequest>,
    ) -> Result<Response<WatchMessages>, Status> {
        let principal = Principal::from_extensions(request.extensions());
        self.gateway.authorize(&principal, request.get_ref())?;
        let connection = address_of(request.extensions());
        let permit = self.gateway.watches().open(connection)?;
        let name = &request.get_ref().keyspace;
        self.gateway.learn_keyspace(name).await;
        // With a stale catalog, the watch would resume in an ancestor and repeat its successors' events.
        let positions = request.get_ref().positions.iter();
        if let Some(newest_range) = positions.map(|position| RangeId(position.range)).max() {
            self.gateway.learn_range(newest_range).await?;
        }
        let decrypts = !request.metadata().contains_key(STORED_VALUES_HEADER);
        let mut messages = self.gateway.watch(request.into_inner(), permit)?;
        messages.decryptor = decrypts.then(|| self.gateway.clone());
        Ok(Response::new(messages))
    }
}

impl Gateway {
    /// Starts a watch, which ends when the returned stream is dropped. Secrets stay encrypted.
    pub fn watch(
        &self,
        request: v1::WatchRequest,
        mut permit: WatchPermit,
    ) -> Result<WatchMessages, GatewayError> {
        if self.is_stopping() {
            return Err(GatewayError::Stopping);
        }
        let catalog = self.node().catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        let interval = progress_interval(request.progress_interval_ms)?;
        let spec = WatchSpec::from_request(&request, keyspace, interval)?;
        let check_revision = |revision| self.check_not_in_future(revision);
        let mut starts = start_positions(&request, keyspace, &spec, check_revision)?;
        permit.add_ranges(starts.len())?;
        if is_planted(Bug::WatchForgetsPositions) && !request.positions.is_empty() {
            let forget = |source: &mut RangeCursor| {
                *source = RangeCursor::new(source.range, source.keys.clone(), None);
            };
            starts.iter_mut().for_each(forget);
        }
        let (sender, queue) = mpsc::channel(1);
        let task = WatchTask::new(self.clone(), spec, starts);
        tokio::spawn(async move {
            let _permit = permit;
            task.run(interval, sender).await;
        });
        Ok(WatchMessages {
            queue,
            decryptor: None,
        })
    }
}

fn progress_interval(millis: u32) -> Result<Duration, GatewayError> {
    match millis {
        0 => Ok(PROGRESS_INTERVAL_DEFAULT),
        millis if PROGRESS_INTERVAL_MS.contains(&millis) => {
            Ok(Duration::from_millis(u64::from(millis)))
        }
        millis => {
            let (min, max) = (PROGRESS_INTERVAL_MS.start(), PROGRESS_INTERVAL_MS.end());
            let problem =
                format!("{millis} is not between {min} and {max}; 0 selects the default of 5,000");
            Err(GatewayError::field("progress_interval_ms", problem))
        }
    }
}

/// The state of a running watch.
struct WatchTask {
    gateway: Gateway,
    spec: Arc<WatchSpec>,
    ranges: Vec<RangeCursor>,
    /// For each range, the position in its tentative events.
    tentative_positions: Vec<Option<VisiblePosition>>,
    uncommitted: UncommittedWrites,
    /// Ranges whose position has advanced since it was last sent to the client.
    advanced: BTreeSet<usize>,
    /// The number of ranges whose current position is not known yet.
    unpositioned: usize,
}

type NextPage = BoxFuture<'static, (usize, Result<Page, GatewayError>)>;

impl WatchTask {
    fn new(gateway: Gateway, spec: WatchSpec, starts: StartPositions) -> WatchTask {
        WatchTask {
            gateway,
            tentative_positions: vec![None; starts.len()],
            uncommitted: UncommittedWrites::default(),
            // A keyspace without a log has no positions.
            advanced: (0..starts.len()).filter(|_| !spec.is_eventual).collect(),
            unpositioned: starts
                .iter()
                .filter(|source| source.position.is_none())
                .count(),
            ranges: starts,
            spec: Arc::new(spec),
        }
    }

    async fn run(
        mut self,
        interval: Duration,
        sender: mpsc::Sender<Result<v1::WatchResponse, Status>>,
    ) {
        let mut stopping = self.gateway.watch_stop();
        let mut pages: FuturesUnordered<NextPage> = FuturesUnordered::new();
        let is_unknown = |index: &usize| self.ranges[*index].position.is_none();
        pages.extend(
            (0..self.ranges.len())
                .filter(is_unknown)
                .map(|index| self.request_page(index)),
        );
        let mut progress = tokio::time::interval_at(Instant::now() + interval, interval);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut is_opened = false;
        loop {
            // Backpressure: read nothing until the client has received the previous message.
            let Ok(permit) = sender.reserve().await else {
                return;
            };
            let message = loop {
                if !is_opened && self.unpositioned == 0 {
                    is_opened = true;
                    let active =
                        (0..self.ranges.len()).filter(|index| !self.ranges[*index].has_ended);
                    pages.extend(active.map(|index| self.request_page(index)));
                    break Ok(self.progress_message());
                }
                let (index, page) = tokio::select! {
                    biased;
                    () = sender.closed() => return,
                    _ = stopping.wait_for(|stop| *stop) => break Err(GatewayError::Stopping),
                    Some(page) = pages.next() => page,
                    _ = progress.tick(), if is_opened => break Ok(self.progress_message()),
                };
                match page {
                    // Reported uncommitted writes are tracked by range ID, so the watch cannot continue. A
                    // client that reconnects receives everything that was committed since.
                    Err(GatewayError::RangeEnded { range, .. })
                        if self.spec.tentative && !self.spec.is_eventual =>
                    {
                        break Err(GatewayError::RangeMoved { range });
                    }
                    Err(error @ GatewayError::RangeEnded { .. }) => {
                        let successors = self.continue_in_successors(index);
                        // The other parent of a merge has not ended yet, and must be read to its end first.
                        let is_waiting = is_opened && !self.ranges[index].is_superseded;
                        if successors.is_empty() && !is_waiting {
                            break Err(error);
                        }
                        // Before the watch is open, only ranges without a position are asked.
                        let to_request = successors
                            .filter(|index| is_opened || self.ranges[*index].position.is_none());
                        pages.extend(to_request.map(|index| self.request_page(index)));
                    }
                    Err(error) => break Err(error),
                    Ok(page) => {
                        let message = self.process_page(index, page);
                        if is_opened {
                            pages.push(self.request_page(index));
                        }
                        if let Some(message) = message {
                            break Ok(message);
                        }
                    }
                }
            };
            let is_final = message.is_err();
            permit.send(message.map_err(Status::from));
            if is_final {
                return;
            }
        }
    }

    /// Continues in the successors of a range that has ended, at its position, since they inherit its
    /// history. Returns their indexes among the watch's ranges.
    fn continue_in_successors(&mut self, index: usize) -> Range<usize> {
        let catalog = self.gateway.node().catalog();
        let ended = &mut self.ranges[index];
        ended.has_ended = true;
        self.unpositioned -= usize::from(ended.position.is_none());
        let first = self.ranges.len();
        if let Some(keyspace) = catalog.keyspace(&self.spec.keyspace) {
            let spec = &self.spec;
            let covered = |range: &RangeView| spec.interval(keyspace, range);
            let successors = successors(&mut self.ranges, keyspace, covered);
            self.unpositioned += successors
                .iter()
                .filter(|successor| successor.position.is_none())
                .count();
            // Only a keyspace without a log gets here with such a position, and its ranges do not merge.
            let (parent, position) = (self.ranges[index].range, self.tentative_positions[index]);
            for successor in &successors {
                self.tentative_positions.push(position);
                if let Some(position) = position {
                    self.uncommitted.continue_in(parent, successor.range);
                    let source = NodeId(position.actor.disk);
                    self.gateway.record_served_by(successor.range, source);
                }
            }
            self.ranges.extend(successors);
        }
        if !self.spec.is_eventual {
            self.advanced.extend(first..self.ranges.len());
        }
        first..self.ranges.len()
    }

    /// Asks for the next page of a range.
    fn request_page(&self, index: usize) -> NextPage {
        let (range, next) = (self.ranges[index].range, self.ranges[index].next());
        let (gateway, spec) = (self.gateway.clone(), Arc::clone(&self.spec));
        let events_max = gateway.admission().watch_events_max();
        let tentative = spec.tentative.then(|| TentativeRequest {
            after: self.tentative_positions[index],
            awaits_commit: self.uncommitted.has_waiting(range),
        });
        let request = build_page_request(&spec, next, tentative, self.ranges.len(), events_max);
        Box::pin(async move { (index, gateway.next_page(&spec, range, &request).await) })
    }

    /// Advances a range past a page, and builds the message for its events, if there are any.
    fn process_page(&mut self, index: usize, mut page: Page) -> Option<v1::WatchResponse> {
        let settled = self.filter_tentative(index, &mut page);
        let tentative_skipped = std::mem::take(&mut self.uncommitted.skipped);
        if is_planted(Bug::WatchWholeRevisions) {
            page.position = EventPosition::after(page.position.revision);
        }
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
        // Moving the position of an ancestor must not move ranges that the client knows only by that ancestor.
        let mut reported = if was_lagging {
            std::mem::take(&mut self.advanced)
        } else {
            self.advanced.remove(&index);
            BTreeSet::new()
        };
        reported.extend((!self.spec.is_eventual).then_some(index));
        let message = v1::WatchResponse {
            events: page.events,
            positions: self.client_positions(reported),
            complete_revision: self.complete_revision().0,
            settled,
            tentative_skipped,
        };
        metrics::counter!("quorate_watch_events_total").increment(message.events.len() as u64);
        Some(message)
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
            self.uncommitted
                .admit_without_log(*range, actor, &mut page.events);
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
        let version = || self.gateway.node().catalog().cluster_version();
        if !self.spec.supports_splits || version() < SELF_CONTAINED_POSITIONS_VERSION {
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
        active
            .map(RangeCursor::complete_revision)
            .min()
            .unwrap_or(Revision::ZERO)
    }
}
