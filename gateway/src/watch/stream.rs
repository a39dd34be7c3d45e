//! The stream of one watch: pages of events from its ranges, and progress notifications.
//!
//! At most one message is buffered for the client. While it waits, no more pages are requested.

use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, Stream, StreamExt};
use quorate_cluster::catalog::RangeView;
use quorate_eventual::VisiblePlace;
use quorate_proto::v1;
use quorate_proto::v1::watch_server::Watch;
use quorate_raft::EventPosition;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{RangeId, Revision};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use tonic::{Response, Status};

use super::events::{Page, first_wanted};
use super::places::{Source, successors};
use super::source::asked_of;
use super::tentative::TentativeAsked;
use super::uncommitted::Uncommitted;
use super::{Begins, Watched, position_of};
use crate::access::Asker;
use crate::gateway::Gateway;
use crate::request::context::address_of;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::state::watch::limits::Opened;

/// Default interval between progress notifications.
const PROGRESS_INTERVAL_DEFAULT: Duration = Duration::from_secs(5);
/// The intervals that a client may request.
const PROGRESS_INTERVAL_MS: std::ops::RangeInclusive<u32> = 100..=600_000;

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
pub struct Messages {
    queue: mpsc::Receiver<Result<v1::WatchResponse, Status>>,
}

impl Stream for Messages {
    type Item = Result<v1::WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, task: &mut TaskContext<'_>) -> Poll<Option<Self::Item>> {
        self.queue.poll_recv(task)
    }
}

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = Messages;

    async fn watch(
        &self,
        request: tonic::Request<v1::WatchRequest>,
    ) -> Result<Response<Messages>, Status> {
        let asker = Asker::of_call(request.extensions());
        self.gateway.permit(&asker, request.get_ref())?;
        let connection = address_of(request.extensions());
        let opened = self.gateway.watches().open(connection)?;
        let name = &request.get_ref().keyspace;
        self.gateway.learn_keyspace(name).await;
        // With a stale catalog, the watch would resume in an ancestor and repeat its successors' events.
        let told = request.get_ref().positions.iter();
        if let Some(youngest) = told.map(|position| RangeId(position.range)).max() {
            self.gateway.learn_range(youngest).await?;
        }
        let messages = self.gateway.watch(request.into_inner(), opened)?;
        Ok(Response::new(messages))
    }
}

impl Gateway {
    /// Starts a watch, which ends when the returned stream is dropped.
    pub fn watch(
        &self,
        request: v1::WatchRequest,
        mut opened: Opened,
    ) -> Result<Messages, GatewayError> {
        if self.is_stopping() {
            return Err(GatewayError::Stopping);
        }
        let catalog = self.node().catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        let interval = progress_interval(request.progress_interval_ms)?;
        let (watched, mut begins) = Watched::of(&request, keyspace, interval)?;
        opened.follow(begins.len())?;
        if is_planted(Bug::WatchForgetsPlaces) && !request.positions.is_empty() {
            let forget = |source: &mut Source| *source = Source::new(source.range, None);
            begins.iter_mut().for_each(forget);
        }
        // A position from the client is one that some node had reached. Do not reject it as being in the
        // future just because the local clock is behind.
        let is_told = |range: RangeId| request.positions.iter().any(|one| one.range == range.0);
        for source in begins.iter().filter(|source| !is_told(source.range)) {
            if let Some(place) = &source.place {
                self.not_in_future(first_wanted(place))?;
            }
        }
        let (sender, queue) = mpsc::channel(1);
        let running = Running::new(self.clone(), watched, begins);
        tokio::spawn(async move {
            let _opened = opened;
            running.run(interval, sender).await;
        });
        Ok(Messages { queue })
    }
}

fn progress_interval(millis: u32) -> Result<Duration, GatewayError> {
    match millis {
        0 => Ok(PROGRESS_INTERVAL_DEFAULT),
        millis if PROGRESS_INTERVAL_MS.contains(&millis) => {
            Ok(Duration::from_millis(u64::from(millis)))
        }
        millis => {
            let (least, most) = (PROGRESS_INTERVAL_MS.start(), PROGRESS_INTERVAL_MS.end());
            let problem = format!(
                "{millis} is not between {least} and {most}; 0 selects the default of 5,000"
            );
            Err(GatewayError::field("progress_interval_ms", problem))
        }
    }
}

/// The state of a running watch.
struct Running {
    gateway: Gateway,
    watched: Arc<Watched>,
    ranges: Vec<Source>,
    /// For each range, the position in its tentative events.
    visible: Vec<Option<VisiblePlace>>,
    uncommitted: Uncommitted,
    /// Ranges whose position has advanced since it was last sent to the client.
    moved: BTreeSet<usize>,
    /// The number of ranges whose current position is not known yet.
    unknown: usize,
}

type NextPage = BoxFuture<'static, (usize, Result<Page, GatewayError>)>;

impl Running {
    fn new(gateway: Gateway, watched: Watched, begins: Begins) -> Running {
        Running {
            gateway,
            visible: vec![None; begins.len()],
            uncommitted: Uncommitted::default(),
            // A keyspace without a log has no positions.
            moved: (0..begins.len()).filter(|_| !watched.is_eventual).collect(),
            unknown: begins
                .iter()
                .filter(|source| source.place.is_none())
                .count(),
            ranges: begins,
            watched: Arc::new(watched),
        }
    }

    async fn run(
        mut self,
        interval: Duration,
        sender: mpsc::Sender<Result<v1::WatchResponse, Status>>,
    ) {
        let mut stopping = self.gateway.watch_stop();
        let mut pages: FuturesUnordered<NextPage> = FuturesUnordered::new();
        let is_unknown = |at: &usize| self.ranges[*at].place.is_none();
        pages.extend(
            (0..self.ranges.len())
                .filter(is_unknown)
                .map(|at| self.ask(at)),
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
                if !is_opened && self.unknown == 0 {
                    is_opened = true;
                    let served = (0..self.ranges.len()).filter(|at| !self.ranges[*at].is_over);
                    pages.extend(served.map(|at| self.ask(at)));
                    break Ok(self.mark());
                }
                let (at, page) = tokio::select! {
                    biased;
                    () = sender.closed() => return,
                    _ = stopping.wait_for(|stop| *stop) => break Err(GatewayError::Stopping),
                    Some(page) = pages.next() => page,
                    _ = progress.tick(), if is_opened => break Ok(self.mark()),
                };
                match page {
                    // Reported uncommitted writes are tracked by range ID, so the watch cannot continue. A
                    // client that reconnects receives everything that was committed since.
                    Err(GatewayError::RangeEnded { range, .. }) if self.watched.tentative => {
                        break Err(GatewayError::RangeMoved { range });
                    }
                    Err(error @ GatewayError::RangeEnded { .. }) => {
                        let heirs = self.go_on_in_heirs(at);
                        // The other parent of a merge has not ended yet, and must be read to its end first.
                        let waits = is_opened && !self.ranges[at].is_gone;
                        if heirs.is_empty() && !waits {
                            break Err(error);
                        }
                        // Before the watch is open, only ranges without a position are asked.
                        let asked =
                            heirs.filter(|at| is_opened || self.ranges[*at].place.is_none());
                        pages.extend(asked.map(|at| self.ask(at)));
                    }
                    Err(error) => break Err(error),
                    Ok(page) => {
                        let message = self.take(at, page);
                        if is_opened {
                            pages.push(self.ask(at));
                        }
                        if let Some(message) = message {
                            break Ok(message);
                        }
                    }
                }
            };
            let is_over = message.is_err();
            permit.send(message.map_err(Status::from));
            if is_over {
                return;
            }
        }
    }

    /// Continues in the successors of a range that has ended, at its position, since they inherit its
    /// history. Returns their indexes among the watch's ranges.
    fn go_on_in_heirs(&mut self, at: usize) -> Range<usize> {
        let catalog = self.gateway.node().catalog();
        let ended = &mut self.ranges[at];
        ended.is_over = true;
        self.unknown -= usize::from(ended.place.is_none());
        self.moved.remove(&at);
        let first = self.ranges.len();
        if let Some(keyspace) = catalog.keyspace(&self.watched.keyspace) {
            let watched = &self.watched;
            let covered = |range: &RangeView| watched.interval(keyspace, range);
            let heirs = successors(&mut self.ranges, keyspace, covered);
            self.unknown += heirs.iter().filter(|heir| heir.place.is_none()).count();
            self.visible.extend(heirs.iter().map(|_| None));
            self.ranges.extend(heirs);
        }
        self.moved.extend(first..self.ranges.len());
        first..self.ranges.len()
    }

    /// Asks for the next page of a range.
    fn ask(&self, at: usize) -> NextPage {
        let (range, next) = (self.ranges[at].range, self.ranges[at].next());
        let (gateway, watched) = (self.gateway.clone(), Arc::clone(&self.watched));
        let events_max = gateway.admission().watch_events_max();
        let tentative = watched.tentative.then(|| TentativeAsked {
            after: self.visible[at],
            waits: self.uncommitted.waits(range),
        });
        let asked = asked_of(&watched, next, tentative, self.ranges.len(), events_max);
        Box::pin(async move { (at, gateway.next_page(&watched, range, &asked).await) })
    }

    /// Advances a range past a page, and builds the message for its events, if there are any.
    fn take(&mut self, at: usize, mut page: Page) -> Option<v1::WatchResponse> {
        let settled = self.take_visible(at, &mut page);
        let tentative_skipped = std::mem::take(&mut self.uncommitted.skipped);
        if is_planted(Bug::WatchWholeRevisions) {
            page.place = EventPosition::behind(page.place.revision);
        }
        let source = &mut self.ranges[at];
        if source.place.is_none() {
            self.unknown -= 1;
        }
        let before = source.next();
        let (range, place) = source.take(&mut page);
        if before != source.next() && !self.watched.is_eventual {
            self.moved.insert(at);
        }
        if page.events.is_empty() && settled.is_empty() && tentative_skipped == 0 {
            return None;
        }
        // For a part of a merged range, the other parts' positions follow in the next progress message.
        if range == source.range {
            self.moved.remove(&at);
        }
        let place = Some(place).filter(|_| !self.watched.is_eventual);
        let position = place.map(|place| position_of(range, &place));
        let message = v1::WatchResponse {
            events: page.events,
            positions: position.into_iter().collect(),
            complete_revision: self.complete().0,
            settled,
            tentative_skipped,
        };
        metrics::counter!("quorate_watch_events_total").increment(message.events.len() as u64);
        Some(message)
    }

    /// Filters a page's tentative events to those that the client should receive. Returns the dots of earlier
    /// tentative events that are now settled.
    fn take_visible(&mut self, at: usize, page: &mut Page) -> Vec<String> {
        let (Some(found), range) = (page.tentative.take(), &self.ranges[at].range) else {
            return Vec::new();
        };
        self.visible[at] = Some(found.place);
        self.uncommitted.skipped += found.missed;
        metrics::counter!("quorate_watch_tentative_skipped_total").increment(found.missed);
        if self.watched.is_eventual {
            let actor = found.place.actor;
            self.uncommitted.admit_from(*range, actor, &mut page.events);
            return Vec::new();
        }
        self.uncommitted.admit(*range, &mut page.events);
        let committed = found.committed.unwrap_or_default();
        self.uncommitted.settle(*range, &committed)
    }

    /// Builds a progress notification.
    fn mark(&mut self) -> v1::WatchResponse {
        let moved = std::mem::take(&mut self.moved);
        let told = moved.into_iter().flat_map(|at| self.ranges[at].told());
        let positions = told.map(|(range, place)| position_of(range, &place));
        v1::WatchResponse {
            events: Vec::new(),
            positions: positions.collect(),
            complete_revision: self.complete().0,
            ..v1::WatchResponse::default()
        }
    }

    /// The revision up to which all events of all ranges were sent.
    fn complete(&self) -> Revision {
        // Ended ranges count until their successors have taken over their positions.
        let served = self.ranges.iter().filter(|source| !source.is_gone);
        served.map(Source::complete).min().unwrap_or(Revision::ZERO)
    }
}
