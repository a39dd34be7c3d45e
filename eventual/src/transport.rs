//! Requests and responses that exceed one message between nodes travel in chunks.
//!
//! Joins never fail, so concurrent writes can make the state of one key larger than any message.
//! Reads, repair and fences still have to move it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::internal::{
    EventualChunk as Chunk, EventualRequest, EventualResponse, eventual_request::Request,
    eventual_response::Response,
};
use quorate_types::limits::DURATION_MAX;
use quorate_types::memory::Budget;
use quorate_types::{NodeId, RangeId, invariant};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::dependencies::PeerFailure;
use crate::error::EventualError;
use crate::host::Host;
use crate::timing::{RESPONSE_OVERDUE, SILENCE_TIMEOUT};

/// Most data in one chunk.
const CHUNK_MAX_BYTES: usize = 2 << 20;

/// Identifies a transfer on the node that serves the request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TransferId {
    peer: NodeId,
    number: u64,
    is_response: bool,
}

struct Transfer {
    /// The part of a request that has arrived, or a whole response.
    data: Vec<u8>,
    last_progress: Instant,
}

#[derive(Default)]
struct Buffers {
    transfers: BTreeMap<TransferId, Transfer>,
    /// How many transfers this node has numbered since it started.
    last_number: u32,
    /// Above this size, the transfers that have been idle longest are dropped. One is kept whatever its size.
    max_bytes: usize,
}

impl Buffers {
    fn bytes(&self) -> usize {
        self.transfers.values().map(|it| it.data.len()).sum()
    }

    fn insert(&mut self, id: TransferId, data: Vec<u8>) {
        let mut bytes = data.len() + self.bytes();
        while bytes > self.max_bytes
            && let Some((idle, _)) = self.transfers.iter().min_by_key(|(_, it)| it.last_progress)
        {
            let idle = *idle;
            bytes -= self.transfers.remove(&idle).map_or(0, |it| it.data.len());
        }
        let last_progress = Instant::now();
        self.transfers.insert(id, Transfer { data, last_progress });
    }
}

/// Sends requests to peers, and buffers the chunks of large requests and responses.
pub(crate) struct Transport {
    host: Arc<Host>,
    buffers: Mutex<Buffers>,
}

impl Transport {
    pub(crate) fn new(host: Arc<Host>) -> Transport {
        let max_bytes = host.options.memory.bytes(Budget::LargeKeys);
        Transport { host, buffers: Mutex::new(Buffers { max_bytes, ..Buffers::default() }) }
    }

    /// The size of the unfinished transfers.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.buffers.lock().bytes()
    }

    /// Frees the transfers that their peers have abandoned.
    pub(crate) fn drop_idle(&self) {
        let transfers = &mut self.buffers.lock().transfers;
        transfers.retain(|_, transfer| transfer.last_progress.elapsed() < SILENCE_TIMEOUT);
    }

    /// Stores a chunk of a request. Returns the request once it is complete.
    pub(crate) fn receive(
        &self,
        peer: NodeId,
        chunk: &Chunk,
    ) -> Result<Option<EventualRequest>, EventualError> {
        let id = TransferId { peer, number: chunk.transfer, is_response: false };
        let mut buffers = self.buffers.lock();
        let existing = buffers.transfers.remove(&id);
        let mut data = existing.map(|it| it.data).unwrap_or_default();
        match chunk.offset.cmp(&(data.len() as u64)) {
            std::cmp::Ordering::Equal => data.extend_from_slice(&chunk.data),
            // The network has duplicated it.
            std::cmp::Ordering::Less => {}
            std::cmp::Ordering::Greater => return Err(transfer_dropped()),
        }
        if (data.len() as u64) < chunk.total_bytes {
            buffers.insert(id, data);
            return Ok(None);
        }
        drop(buffers);
        let request = EventualRequest::decode(Bytes::from(data));
        request.map(Some).map_err(|error| EventualError::Peer(error.to_string()))
    }

    /// A number that no earlier incarnation of this node has used.
    fn next_transfer(&self) -> u64 {
        let mut buffers = self.buffers.lock();
        buffers.last_number = buffers.last_number.wrapping_add(1);
        u64::from(self.host.actor().start) << 32 | u64::from(buffers.last_number)
    }

    /// The chunk of `data` at `offset`; `None` at or after its end.
    fn chunk_of(&self, transfer: u64, data: &[u8], offset: u64) -> Option<Chunk> {
        let rest = data.get(usize::try_from(offset).ok()?..)?;
        let bytes = CHUNK_MAX_BYTES.min(self.host.options.message_max_bytes).max(1);
        Some(Chunk {
            transfer,
            offset,
            total_bytes: data.len() as u64,
            data: Bytes::copy_from_slice(rest.chunks(bytes).next()?),
        })
    }

    /// Sends a request of background work. It fails once the peer is unreachable, or silent for too long.
    pub(crate) async fn call(
        &self,
        to: NodeId,
        range: RangeId,
        request: Request,
    ) -> Result<Response, PeerFailure> {
        self.while_awaited(to, self.request(to, range, request, SILENCE_TIMEOUT), || true).await
    }

    /// Sends a part of a client's request. It waits for a slow peer while that is reachable and `is_awaited` holds.
    pub(crate) async fn call_for_client(
        &self,
        to: NodeId,
        range: RangeId,
        request: Request,
        is_awaited: impl Fn() -> bool,
    ) -> Result<Response, PeerFailure> {
        self.while_awaited(to, self.request(to, range, request, DURATION_MAX), is_awaited).await
    }

    async fn while_awaited(
        &self,
        to: NodeId,
        response: impl Future<Output = Result<Response, PeerFailure>>,
        is_awaited: impl Fn() -> bool,
    ) -> Result<Response, PeerFailure> {
        let mut response = std::pin::pin!(response);
        loop {
            match tokio::time::timeout(RESPONSE_OVERDUE, &mut response).await {
                Ok(response) => return response,
                Err(_) if self.host.can_reach(to) && is_awaited() => {}
                Err(_) => return Err(PeerFailure::NoResponse(to)),
            }
        }
    }

    /// Sends a request of any size and returns the whole response. `timeout` applies to each
    /// message. A refusal is a failure too.
    pub(crate) async fn request(
        &self,
        to: NodeId,
        range: RangeId,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, PeerFailure> {
        let response = if request.encoded_len() <= self.host.options.message_max_bytes {
            self.request_once(to, range, request, timeout).await?
        } else {
            Box::pin(self.send_chunks(to, range, request, timeout)).await?
        };
        match response {
            Response::Chunk(first) => Box::pin(self.fetch_chunks(to, range, first, timeout)).await,
            response => Ok(response),
        }
    }

    async fn request_once(
        &self,
        to: NodeId,
        range: RangeId,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, PeerFailure> {
        let request = EventualRequest { request: Some(request), ..Default::default() };
        into_response(to, self.host.peers.ask(to, range, request, timeout).await?)
    }

    /// Returns the response to the last chunk.
    async fn send_chunks(
        &self,
        to: NodeId,
        range: RangeId,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, PeerFailure> {
        let request = Some(request);
        let data = EventualRequest { request, ..Default::default() }.encode_to_vec();
        let (transfer, mut offset, mut last) = (self.next_transfer(), 0, None);
        while let Some(chunk) = self.chunk_of(transfer, &data, offset) {
            offset += chunk.data.len() as u64;
            last = Some(self.request_once(to, range, Request::Chunk(chunk), timeout).await?);
        }
        invariant!(offset == data.len() as u64, "no key is too large to move: all chunks are sent");
        last.ok_or(PeerFailure::NotSent(to))
    }

    async fn fetch_chunks(
        &self,
        from: NodeId,
        range: RangeId,
        mut chunk: Chunk,
        timeout: Duration,
    ) -> Result<Response, PeerFailure> {
        let mut data = Vec::new();
        while !chunk.data.is_empty() && chunk.offset == data.len() as u64 {
            data.extend_from_slice(&chunk.data);
            if data.len() as u64 >= chunk.total_bytes {
                let response = EventualResponse::decode(Bytes::from(data));
                return into_response(from, response.map_err(|_| PeerFailure::NoResponse(from))?);
            }
            let next = Request::NextChunk(Chunk {
                transfer: chunk.transfer,
                offset: data.len() as u64,
                ..Chunk::default()
            });
            match self.request_once(from, range, next, timeout).await? {
                Response::Chunk(next) => chunk = next,
                _ => break,
            }
        }
        Err(PeerFailure::NoResponse(from))
    }

    /// Returns the response if it fits one message. Otherwise keeps it for `peer` to fetch, and
    /// returns its first chunk.
    pub(crate) fn chunk_if_large(
        &self,
        peer: NodeId,
        response: EventualResponse,
    ) -> EventualResponse {
        if response.encoded_len() <= self.host.options.message_max_bytes {
            return response;
        }
        let (number, data) = (self.next_transfer(), response.encode_to_vec());
        let response = self.chunk_of(number, &data, 0).map(Response::Chunk);
        let id = TransferId { peer, number, is_response: true };
        self.buffers.lock().insert(id, data);
        EventualResponse { response }
    }

    /// Serves a later chunk of a response that [`Transport::chunk_if_large`] has kept.
    pub(crate) fn next_chunk(
        &self,
        peer: NodeId,
        request: &Chunk,
    ) -> Result<Response, EventualError> {
        let id = TransferId { peer, number: request.transfer, is_response: true };
        let transfers = &mut self.buffers.lock().transfers;
        let transfer = transfers.get_mut(&id).ok_or_else(transfer_dropped)?;
        transfer.last_progress = Instant::now();
        let chunk = self.chunk_of(id.number, &transfer.data, request.offset);
        let chunk = chunk.ok_or_else(transfer_dropped)?;
        if chunk.offset + chunk.data.len() as u64 == chunk.total_bytes {
            transfers.remove(&id);
        }
        Ok(Response::Chunk(chunk))
    }
}

fn transfer_dropped() -> EventualError {
    EventualError::Peer("the transfer timed out or was dropped to free memory".to_owned())
}

fn into_response(node: NodeId, response: EventualResponse) -> Result<Response, PeerFailure> {
    match response.response {
        Some(Response::Problem(problem)) => Err(PeerFailure::Refused { node, problem }),
        Some(response) => Ok(response),
        None => Err(PeerFailure::NoResponse(node)),
    }
}
