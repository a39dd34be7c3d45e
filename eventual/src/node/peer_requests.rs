//! Passes the requests of other nodes to the components that serve them, and stores replicated writes.

use std::sync::Arc;

use quorate_proto::internal::{
    EventualChunk as Chunk, EventualRequest, EventualResponse, Store, Stores, StoresTaken,
    eventual_request::Request, eventual_response::Response, stores_taken::Refused,
};
use quorate_storage::log::LogError;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId};
use tokio::sync::oneshot;

use crate::anti_entropy::repair_requests::{
    handle_join, respond_after_sync, serve_keys, serve_leaves,
};
use crate::coordinator::read::fetches::FETCHES_MAX;
use crate::error::EventualError;
use crate::mixed::fence::COLLECT_INLINE_KEYS_MAX;
use crate::node::EventualNode;
use crate::replica::hints_step;
use crate::replica::log_entry::Step;
use crate::replica::trim_pause::{Comparison, ComparisonEvent};
use quorate_proto::internal::{Fetch, FetchResults, HandOver, fetch_results};

/// The size at which a response to shared reads is full. The remaining keys are read on their own.
const SHARED_FETCH_BYTES: usize = 512 << 10;

/// Sends a response to a peer. Must not block.
pub type ResponseCallback = Box<dyn FnOnce(EventualResponse) + Send>;

impl EventualNode {
    /// Handles a peer's request and passes the response, including any error, to `reply`. Writes are applied
    /// inline and acknowledged by the WAL worker. Small fence requests are served inline; all others run in a
    /// new task.
    pub fn handle_with_callback(
        &self,
        from: NodeId,
        range: RangeId,
        request: EventualRequest,
        reply: ResponseCallback,
    ) {
        match request.request {
            Some(Request::Stores(stores)) => self.handle_stores(range, stores, reply),
            // A reader is waiting for it, and it is cheap.
            Some(Request::Collect(collect)) if collect.keys.len() <= COLLECT_INLINE_KEYS_MAX => {
                let response = response_of(self.parts.fences.handle_collect(range, &collect));
                reply(self.parts.transport.chunk_if_large(from, response));
            }
            _ => {
                let node = self.clone();
                tokio::spawn(async move { reply(node.handle(from, range, request).await) });
            }
        }
    }

    /// This node's ID.
    pub fn node_id(&self) -> NodeId {
        self.parts.host.node
    }

    /// Stores the last hints of another old copy. Call it only for a range that was recovered from this old copy.
    pub fn take_last_hints(&self, range: RangeId, hints: HandOver, reply: ResponseCallback) {
        let parts = self.parts.clone();
        let take = async move {
            let replica = parts.replicas.get_on_any_disk(range)?;
            parts.handoff.take_hand_over(&replica, true, hints).await
        };
        tokio::spawn(async move { reply(response_of(take.await)) });
    }

    /// Handles a peer's request. Errors are returned in the response.
    pub async fn handle(
        &self,
        from: NodeId,
        range: RangeId,
        request: EventualRequest,
    ) -> EventualResponse {
        let request = match &request.request {
            Some(Request::NextChunk(asked)) => {
                return response_of(self.parts.transport.next_chunk(from, asked));
            }
            Some(Request::Chunk(chunk)) => match self.parts.transport.receive(from, chunk) {
                Ok(Some(request)) => request,
                Ok(None) => return response_of(Ok(Response::Chunk(Chunk::default()))),
                Err(error) => return response_of(Err(error)),
            },
            _ => request,
        };
        if let Some(Request::HandOver(hints)) = &request.request {
            self.parts.host.signals.record_hints(from, hints.has_more);
        }
        let mut served = self.serve(from, range, request).await;
        match &mut served {
            Ok(Response::TreeSums(sums)) => sums.has_backlog = self.parts.host.has_backlog(range),
            Ok(Response::Joined(joined)) => joined.has_backlog = self.parts.host.has_backlog(range),
            _ => {}
        }
        self.parts.transport.chunk_if_large(from, response_of(served))
    }

    async fn serve(
        &self,
        from: NodeId,
        range: RangeId,
        request: EventualRequest,
    ) -> Result<Response, EventualError> {
        let placement = self.parts.host.placement(range)?;
        let replica = self.parts.replicas.get(range)?;
        let primary = replica.permits(&placement).stores_rows;
        let has_left = !primary && placement.is_predecessor(self.parts.host.node);
        self.parts.replicas.request_takeover(&replica, &placement);
        let request = request
            .request
            .ok_or_else(|| EventualError::Peer("unknown request type".to_owned()))?;
        if matches!(request, Request::TreeLeaves(_) | Request::TreeKeys(_) | Request::Join(_)) {
            replica.record_comparison(Comparison::By(from), ComparisonEvent::Advanced);
        }
        match request {
            Request::Stores(stores) => self.handle_stores_async(range, stores).await,
            Request::Fetch(fetch) => Ok(Response::Fetched(
                self.parts.reader.handle_fetch(&replica, &placement, fetch).await?,
            )),
            Request::Fetches(shared) => {
                let (mut results, mut bytes) = (Vec::new(), 0);
                for fetch in shared.fetches.into_iter().take(FETCHES_MAX) {
                    let fetch = Fetch { catch_up_ms: 0, with_log_tail: false, ..fetch };
                    let mut result = fetch_results::Result::default();
                    match self.parts.reader.handle_fetch(&replica, &placement, fetch).await {
                        Ok(fetched) => {
                            bytes += fetched.state.len();
                            result.fetched = Some(fetched);
                        }
                        Err(error) => result.problem = error.to_string(),
                    }
                    results.push(result);
                    if bytes >= SHARED_FETCH_BYTES {
                        break;
                    }
                }
                Ok(Response::FetchResults(FetchResults { results }))
            }
            Request::HandOver(hand_over) => {
                self.parts.host.check_memory()?;
                self.parts.handoff.take_hand_over(&replica, primary, hand_over).await
            }
            Request::Join(mut join) => {
                if !primary && !has_left {
                    return Err(EventualError::NoRange(range));
                }
                self.parts.host.check_memory()?;
                // Without its log, a former primary cannot seed rows, and would return their values as deleted.
                if has_left && replica.lacks_log() {
                    join.states.iter_mut().for_each(|it| it.state.clear());
                }
                handle_join(&replica, join).await
            }
            Request::Page(page) if primary => {
                Ok(Response::PageOf(self.parts.reader.serve_page(&replica, &page).await?))
            }
            Request::RepairNow(_) => {
                let repaired = self.parts.repairer.repair_now(range).await?;
                Ok(Response::RepairedNow(repaired))
            }
            Request::StartsAsked(request) => {
                let report = self.parts.closer.incarnation_report(&replica, &placement, request)?;
                Ok(Response::StartsHeld(report))
            }
            Request::SplitStatus(_) => {
                Ok(Response::SplitStatus(self.parts.succession.split_status(&replica, &placement)?))
            }
            Request::Page(_) => Err(EventualError::NoRange(range)),
            Request::Chunk(_) | Request::NextChunk(_) => {
                Err(EventualError::Peer("nested chunk request".to_owned()))
            }
            Request::Ladder(attempt) => self.parts.logs.handle_attempt(range, attempt).await,
            Request::Decide(decide) => self.parts.logs.handle_proposal(range, decide).await,
            Request::Collect(collect) => self.parts.fences.handle_collect(range, &collect),
            Request::TreeRoot(root) => {
                self.parts.repairer.handle_root(from, &replica, &root, has_left).await
            }
            Request::TreeLeaves(leaves) => {
                respond_after_sync(&replica, serve_leaves(&replica, &leaves)?).await
            }
            Request::TreeKeys(keys) => {
                respond_after_sync(&replica, serve_keys(&replica, &keys)?).await
            }
            Request::ClockMerge(merge) => {
                self.parts.repairer.handle_clock_merge(from, &replica, merge).await
            }
        }
    }

    /// Applies writes as a primary, or stores hints as a stand-in. Responds once they are in memory or on
    /// disk, as requested.
    fn handle_stores(&self, range: RangeId, stores: Stores, reply: ResponseCallback) {
        let respond = |response| EventualResponse { response: Some(response) };
        if self.parts.host.peers.is_disk_stalled() && !self.parts.host.log.is_ready() {
            let problem = "the disk is stalled and the WAL queue is full";
            return reply(respond(Response::Problem(problem.to_owned())));
        }
        let memory = stores.memory || is_planted(Bug::AcknowledgeBeforeSync);
        let has_memory = self.parts.host.check_memory();
        let target = has_memory.and_then(|()| self.parts.replicas.write_target(range));
        let (replica, permits) = match target {
            Ok(storing) => storing,
            Err(error) => return reply(respond(Response::Problem(error.to_string()))),
        };
        stores.stores.iter().for_each(|store| self.parts.retries.remember(store));
        let raises_mark =
            stores.stores.iter().any(|it| it.holders_wanted > 1 && !it.keeps_overlay_mark);
        let steps = stores.stores.into_iter().map(|store| {
            let Store { key, deltas, .. } = store;
            if permits.stores_rows {
                return Ok(Step::accept(key, deltas));
            }
            if is_planted(Bug::HintsNotStored) {
                return Ok(Step::StoreHints { hints: Vec::new() });
            }
            let wanted = u8::try_from(store.holders_wanted).unwrap_or(u8::MAX);
            hints_step(&key, &deltas, wanted)
        });
        replica.apply_batch(steps, raises_mark, |refused| {
            let refused = refused.into_iter().map(|(placement, error)| Refused {
                place: u32::try_from(placement).unwrap_or(u32::MAX),
                problem: error.to_string(),
            });
            let refused = refused.collect();
            let ack = Response::StoresTaken(StoresTaken { primary: permits.acknowledges, refused });
            if memory {
                reply(respond(ack));
                return Box::new(|_| {});
            }
            Box::new(move |result| {
                reply(respond(match result {
                    Ok(()) => ack,
                    Err(error) => Response::Problem(EventualError::Log(error).to_string()),
                }));
            })
        });
    }

    /// The async form of `handle_stores`.
    async fn handle_stores_async(
        &self,
        range: RangeId,
        stores: Stores,
    ) -> Result<Response, EventualError> {
        let (sender, receiver) = oneshot::channel();
        let reply = Box::new(move |response: EventualResponse| {
            // The receiver waits below.
            let _ = sender.send(response);
        });
        self.handle_stores(range, stores, reply);
        let response = receiver.await.ok().and_then(|reply| reply.response);
        response.ok_or_else(|| EventualError::Log(Arc::new(LogError::Closed)))
    }
}

/// Converts a result, including an error, to a response.
fn response_of(served: Result<Response, EventualError>) -> EventualResponse {
    let response = served.unwrap_or_else(|error| {
        tracing::debug!(%error, "rejected a peer request");
        Response::Problem(error.to_string())
    });
    EventualResponse { response: Some(response) }
}
