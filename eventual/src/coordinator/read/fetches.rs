//! Shares messages among the reads that this node sends to a peer. While one message of a range is in flight, further
//! reads wait, and then go in one message. A read never joins a message that was sent before it began.

use std::collections::HashMap;
use std::sync::Arc;

use quorate_proto::internal::{
    Fetch, Fetched, Fetches, eventual_request::Request, eventual_response::Response,
};
use quorate_types::{NodeId, RangeId};
use tokio::sync::oneshot;
use tracing_mutex::parkinglot::Mutex;

use crate::dependencies::PeerFailure;
use crate::timing::RESPONSE_OVERDUE;
use crate::transport::Transport;

/// Most reads in one message.
pub(crate) const FETCHES_MAX: usize = 256;

/// `None`: the key did not fit in the shared response.
type Waiter = oneshot::Sender<Result<Option<Fetched>, PeerFailure>>;

type Queue = Vec<(Fetch, Waiter)>;

/// The waiting reads, by peer and range. A queue exists while its task runs.
pub(super) struct FetchQueues {
    transport: Arc<Transport>,
    queues: Mutex<HashMap<(NodeId, RangeId), Queue>>,
}

impl FetchQueues {
    pub(super) fn new(transport: Arc<Transport>) -> Arc<FetchQueues> {
        Arc::new(FetchQueues { transport, queues: Mutex::default() })
    }

    /// Reads a key in the next message. `None`: it must be read on its own.
    pub(super) async fn fetch(
        self: &Arc<Self>,
        to: NodeId,
        range: RangeId,
        fetch: Fetch,
    ) -> Result<Option<Fetched>, PeerFailure> {
        let (waiter, result) = oneshot::channel();
        let is_idle = {
            let mut queues = self.queues.lock();
            let is_idle = !queues.contains_key(&(to, range));
            queues.entry((to, range)).or_default().push((fetch, waiter));
            is_idle
        };
        if is_idle {
            tokio::spawn(self.clone().run(to, range));
        }
        result.await.unwrap_or(Err(PeerFailure::NoResponse(to)))
    }

    fn next(&self, to: NodeId, range: RangeId) -> Option<(Vec<Fetch>, Vec<Waiter>)> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(&(to, range))?;
        queue.retain(|(_, waiter)| !waiter.is_closed());
        if queue.is_empty() {
            queues.remove(&(to, range));
            return None;
        }
        Some(queue.drain(..queue.len().min(FETCHES_MAX)).unzip())
    }

    async fn run(self: Arc<Self>, to: NodeId, range: RangeId) {
        while let Some((fetches, waiters)) = self.next(to, range) {
            let mut exchange = Box::pin(self.clone().exchange(to, range, fetches, waiters));
            // The next reads do not wait for a slow or lost message.
            if tokio::time::timeout(RESPONSE_OVERDUE, &mut exchange).await.is_err() {
                tokio::spawn(exchange);
            }
        }
    }

    async fn exchange(
        self: Arc<Self>,
        to: NodeId,
        range: RangeId,
        fetches: Vec<Fetch>,
        waiters: Vec<Waiter>,
    ) {
        let request = Request::Fetches(Fetches { fetches });
        let is_awaited = || !waiters.iter().all(Waiter::is_closed);
        let mut results = match self.transport.call_for_client(to, range, request, is_awaited).await
        {
            Ok(Response::FetchResults(response)) => Ok(response.results.into_iter()),
            Ok(_) => Err(PeerFailure::NoResponse(to)),
            Err(failure) => Err(failure),
        };
        for waiter in waiters {
            let result = match results.as_mut().map(Iterator::next) {
                Ok(Some(result)) if !result.problem.is_empty() => {
                    Err(PeerFailure::Refused { node: to, problem: result.problem })
                }
                Ok(result) => Ok(result.and_then(|it| it.fetched)),
                Err(failure) => Err(failure.clone()),
            };
            // The read may have been served by another node.
            let _ = waiter.send(result);
        }
    }
}
