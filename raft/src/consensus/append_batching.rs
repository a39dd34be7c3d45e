//! Batching of AppendEntries requests to a follower. A request that only advances the commit index is held
//! briefly, so that a request with entries can replace it, unless the follower has subscribers. While a
//! request with entries is in flight, new entries accumulate for the next one. `congestion` sets the
//! delays, and `network` does the sending.
//!
//! openraft sends an empty AppendEntries after every commit that no other request has announced. Under load
//! the next entries arrive within the delay. Without it, a single put would cost each node two extra messages
//! in each direction.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use futures::Stream;
use futures::future::BoxFuture;
use futures::task::AtomicWaker;
use metrics::Counter;
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use quorate_cluster::transport::{ByteBudget, Reservation};
use tokio::time::Sleep;

use crate::consensus::congestion::Congestion;
use crate::consensus::types::Consensus;

type Request = AppendEntriesRequest<Consensus>;

/// The AppendEntries requests of one replication stream, without those that a later request supersedes.
///
/// Dropped requests need no response: a response covers all requests of the stream up to its log position.
pub(crate) struct CoalescedAppends<S> {
    input: S,
    /// An empty request, held until a later one supersedes it or the timer fires.
    held: Option<(Request, BoxFuture<'static, ()>)>,
    /// A request that arrived after a held one that it does not supersede.
    next: Option<Request>,
    ended: bool,
    /// Whether the follower has subscribers waiting for commits.
    has_subscribers: Arc<AtomicBool>,
    congestion: Arc<Congestion>,
}

impl<S: Stream<Item = Request> + Unpin> CoalescedAppends<S> {
    pub(crate) fn new(
        input: S,
        has_subscribers: Arc<AtomicBool>,
        congestion: Arc<Congestion>,
    ) -> CoalescedAppends<S> {
        CoalescedAppends {
            input,
            held: None,
            next: None,
            ended: false,
            has_subscribers,
            congestion,
        }
    }

    fn poll_input(&mut self, cx: &mut Context<'_>) -> Option<Request> {
        if let Some(next) = self.next.take() {
            return Some(next);
        }
        if self.ended {
            return None;
        }
        match Pin::new(&mut self.input).poll_next(cx) {
            Poll::Ready(Some(next)) => Some(next),
            Poll::Ready(None) => {
                self.ended = true;
                None
            }
            Poll::Pending => None,
        }
    }

    /// Accepts a request and returns the one to send now, if any.
    fn accept(&mut self, next: Request) -> Option<Request> {
        let held = self.held.take();
        let timer = match held {
            Some((held, _)) if !supersedes(&next, &held) => {
                self.next = Some(next);
                return Some(held);
            }
            Some((_, timer)) => Some(timer),
            None => None,
        };
        if !next.entries.is_empty() {
            return Some(next);
        }
        let timer = timer.unwrap_or_else(|| Box::pin(self.congestion.clone().hold_commit()));
        self.held = Some((next, timer));
        None
    }
}

/// Whether `later` supersedes `held`. A response to `later` then covers `held`: the leader is the same, and
/// its log up to `held` is a prefix of its log up to `later`.
fn supersedes(later: &Request, held: &Request) -> bool {
    later.vote == held.vote
        && later.prev_log_id >= held.prev_log_id
        && later.leader_commit >= held.leader_commit
}

impl<S: Stream<Item = Request> + Unpin> Stream for CoalescedAppends<S> {
    type Item = Request;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Request>> {
        let this = &mut *self;
        while let Some(next) = this.poll_input(cx) {
            if let Some(due) = this.accept(next) {
                return Poll::Ready(Some(due));
            }
        }
        let Some((_, timer)) = &mut this.held else {
            return if this.ended { Poll::Ready(None) } else { Poll::Pending };
        };
        // Do not hold a request once the stream has ended.
        let should_wait = !this.ended && !this.has_subscribers.load(Ordering::Relaxed);
        if should_wait && timer.as_mut().poll(cx).is_pending() {
            return Poll::Pending;
        }
        Poll::Ready(this.held.take().map(|(request, _)| request))
    }
}

/// Limits the requests in flight on one replication stream. openraft builds the next request only when
/// polled, from all entries available by then. So no entry is read while the follower's budget is used up.
pub(crate) struct PacedAppends<S> {
    input: S,
    in_flight: Arc<InFlight>,
    /// Timer started by the last request with entries.
    delay: Option<Pin<Box<Sleep>>>,
    congestion: Arc<Congestion>,
    budget: Arc<ByteBudget>,
    /// The wait for that budget.
    turn: Option<BoxFuture<'static, ()>>,
    appends_sent: Counter,
    entries_sent: Counter,
}

#[derive(Default)]
struct InFlight {
    appends: AtomicUsize,
    waker: AtomicWaker,
}

/// Counts a request with entries as in flight until dropped.
pub(crate) struct InFlightGuard {
    in_flight: Arc<InFlight>,
    _bytes: Reservation,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.in_flight.appends.fetch_sub(1, Ordering::AcqRel);
        self.in_flight.waker.wake();
    }
}

impl<S: Stream<Item = Request> + Unpin> PacedAppends<S> {
    pub(crate) fn new(
        input: S,
        congestion: Arc<Congestion>,
        budget: Arc<ByteBudget>,
    ) -> PacedAppends<S> {
        PacedAppends {
            input,
            in_flight: Arc::default(),
            delay: None,
            congestion,
            budget,
            turn: None,
            appends_sent: metrics::counter!("quorate_raft_appends_sent_total"),
            entries_sent: metrics::counter!("quorate_raft_entries_sent_total"),
        }
    }

    fn must_wait(&mut self, cx: &mut Context<'_>) -> bool {
        self.in_flight.waker.register(cx.waker());
        self.in_flight.appends.load(Ordering::Acquire) > 0
            && self.delay.as_mut().is_some_and(|delay| delay.as_mut().poll(cx).is_pending())
    }
}

impl<S: Stream<Item = Request> + Unpin> Stream for PacedAppends<S> {
    type Item = (Request, Option<InFlightGuard>);

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if this.must_wait(cx) {
            return Poll::Pending;
        }
        if this.turn.is_some() || !this.budget.is_free() {
            let turn = this.turn.get_or_insert_with(|| Box::pin(this.budget.clone().await_turn()));
            std::task::ready!(turn.as_mut().poll(cx));
            this.turn = None;
        }
        Pin::new(&mut this.input).poll_next(cx).map(|next| {
            let request = next?;
            if request.entries.is_empty() {
                return Some((request, None));
            }
            this.appends_sent.increment(1);
            this.entries_sent.increment(request.entries.len() as u64);
            this.in_flight.appends.fetch_add(1, Ordering::AcqRel);
            this.delay = Some(Box::pin(tokio::time::sleep(this.congestion.entries_delay())));
            let sizes = request.entries.iter().map(|entry| match &entry.payload {
                EntryPayload::Normal(command) => command.len(),
                EntryPayload::Blank | EntryPayload::Membership(_) => 0,
            });
            let guard = InFlightGuard {
                in_flight: this.in_flight.clone(),
                _bytes: this.budget.reserve(sizes.sum()),
            };
            Some((request, Some(guard)))
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::Duration;

    use futures::StreamExt;
    use openraft::entry::RaftEntry;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use quorate_proto::internal::Command;
    use quorate_proto::internal::command::Operation;

    use super::*;
    use crate::consensus::congestion::{COMMIT_DELAY_MIN, ENTRIES_DELAY_MIN};
    use crate::consensus::types::CommandBytes;
    use crate::consensus::types::{log_id, vote_from_wire};

    fn uncongested() -> Arc<Congestion> {
        Arc::new(Congestion::new(Arc::default(), Arc::default()))
    }

    fn request(term: u64, previous: u64, committed: u64, entries: usize) -> Request {
        let entry = |at| openraft::Entry::new_blank(log_id(term, at));
        let first = previous + 1;
        let vote = quorate_proto::internal::Vote { term, ..Default::default() };
        AppendEntriesRequest {
            vote: vote_from_wire(&vote),
            prev_log_id: Some(log_id(term, previous)),
            entries: (first..first + entries as u64).map(entry).collect(),
            leader_commit: Some(log_id(term, committed)),
        }
    }

    fn summary(request: &Request) -> (u64, u64, usize) {
        let index = |id: &Option<crate::consensus::types::LogId>| id.as_ref().unwrap().index;
        (index(&request.prev_log_id), index(&request.leader_commit), request.entries.len())
    }

    #[tokio::test(start_paused = true)]
    async fn commit_update_waits_briefly_for_entries() {
        let (sender, requests) = mpsc::unbounded_channel();
        let mut merged = CoalescedAppends::new(
            UnboundedReceiverStream::new(requests),
            Arc::default(),
            uncongested(),
        );
        sender.send(request(1, 4, 3, 1)).unwrap();
        sender.send(request(1, 5, 4, 0)).unwrap();
        sender.send(request(1, 5, 5, 0)).unwrap();
        sender.send(request(1, 5, 5, 2)).unwrap();
        assert_eq!(summary(&merged.next().await.unwrap()), (4, 3, 1));
        assert_eq!(summary(&merged.next().await.unwrap()), (5, 5, 2));
        let started = tokio::time::Instant::now();
        sender.send(request(1, 7, 6, 0)).unwrap();
        sender.send(request(1, 7, 7, 0)).unwrap();
        assert_eq!(summary(&merged.next().await.unwrap()), (7, 7, 0));
        assert!(started.elapsed() <= 2 * COMMIT_DELAY_MIN);
    }

    #[tokio::test(start_paused = true)]
    async fn commit_update_is_not_delayed_with_subscribers() {
        let (sender, requests) = mpsc::unbounded_channel();
        let has_subscribers = Arc::new(AtomicBool::new(true));
        let mut merged = CoalescedAppends::new(
            UnboundedReceiverStream::new(requests),
            has_subscribers.clone(),
            uncongested(),
        );
        let started = tokio::time::Instant::now();
        sender.send(request(1, 5, 4, 0)).unwrap();
        sender.send(request(1, 5, 5, 0)).unwrap();
        assert_eq!(summary(&merged.next().await.unwrap()), (5, 5, 0));
        assert_eq!(started.elapsed(), Duration::ZERO);
        has_subscribers.store(false, Ordering::Relaxed);
        sender.send(request(1, 5, 6, 0)).unwrap();
        assert_eq!(summary(&merged.next().await.unwrap()), (5, 6, 0));
        assert!(started.elapsed() >= COMMIT_DELAY_MIN);
    }

    #[tokio::test(start_paused = true)]
    async fn unsuperseded_and_final_requests_are_sent() {
        let (sender, requests) = mpsc::unbounded_channel();
        let mut merged = CoalescedAppends::new(
            UnboundedReceiverStream::new(requests),
            Arc::default(),
            uncongested(),
        );
        // The stream moves back to an earlier position, then the term changes.
        for fields in [(1, 9, 9, 0), (1, 4, 9, 2), (1, 6, 9, 0), (2, 6, 9, 0)] {
            let (term, previous, committed, entries) = fields;
            sender.send(request(term, previous, committed, entries)).unwrap();
        }
        drop(sender);
        let started = tokio::time::Instant::now();
        let all: Vec<_> = merged.by_ref().map(|next| summary(&next)).collect().await;
        assert_eq!(all, [(9, 9, 0), (4, 9, 2), (6, 9, 0), (6, 9, 0)]);
        assert_eq!(started.elapsed(), Duration::ZERO, "a closed stream must not hold requests");
    }

    #[tokio::test(start_paused = true)]
    async fn ranges_share_the_budget_of_a_follower() {
        let budget = ByteBudget::new(100);
        let stream = || {
            let command = Command { operation: Some(Operation::Ceiling(1)), ..Command::default() };
            let mut large = request(1, 4, 3, 60);
            large
                .entries
                .iter_mut()
                .for_each(|it| it.payload = EntryPayload::Normal(CommandBytes::encode(&command)));
            PacedAppends::new(futures::stream::iter([large]), uncongested(), budget.clone())
        };
        let (mut one, mut other) = (stream(), stream());
        let in_flight = one.next().await.unwrap();
        assert!(tokio::time::timeout(Duration::from_secs(60), other.next()).await.is_err());
        drop(in_flight);
        assert!(other.next().await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn entries_wait_briefly_for_the_previous_response() {
        let (sender, requests) = mpsc::unbounded_channel();
        let mut paced = PacedAppends::new(
            UnboundedReceiverStream::new(requests),
            uncongested(),
            ByteBudget::new(1),
        );
        let started = tokio::time::Instant::now();
        for at in [4, 5, 6, 7] {
            sender.send(request(1, at, 3, 1)).unwrap();
        }
        let (_, first) = paced.next().await.unwrap();
        let respond = async {
            tokio::time::sleep(ENTRIES_DELAY_MIN / 2).await;
            drop(first);
        };
        let (second, ()) = futures::join!(paced.next(), respond);
        assert!(started.elapsed() < ENTRIES_DELAY_MIN, "the response releases the next request");
        let third = paced.next().await.unwrap();
        assert!(started.elapsed() >= ENTRIES_DELAY_MIN, "a request is in flight");
        drop((second, third));
        let before = tokio::time::Instant::now();
        assert_eq!(summary(&paced.next().await.unwrap().0), (7, 3, 1));
        assert_eq!(before.elapsed(), Duration::ZERO);
    }
}
