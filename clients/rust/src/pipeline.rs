//! Pipelining: many requests in flight on one stream per endpoint.
//!
//! A pipelined request is routed and retried like any other: it goes to its leader or replica if
//! known, and is retried elsewhere if its stream ends. A [`Window`] limits the
//! requests of the whole pipeline and [`PIPELINE_IN_FLIGHT_MAX_KIB`] their size. Further requests
//! wait (backpressure).

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::attempts::CallOptions;
use crate::client::Client;
use crate::connections::Generation;
use crate::endpoints::Endpoint;
use crate::error::ClientError;
use crate::limits::PIPELINE_IN_FLIGHT_MAX_KIB;
use crate::request::{Request, Response, payload_bytes};
use crate::stream::PipelineStream;
use crate::window::{Slot, Window};

/// A client whose requests share streams. It offers all operations of [`Client`].
#[derive(Clone, Debug)]
pub struct Pipeline {
    client: Client,
}

impl Pipeline {
    pub(crate) fn new(client: Client) -> Self {
        Self { client }
    }

    /// Sends a wire-format request and returns its response. An empty keyspace defaults to the
    /// client's, and a write without a request ID gets one. The request is sent when the future is
    /// first polled.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn send(&self, request: Request) -> Result<Response, ClientError> {
        self.client.run(request, CallOptions::default()).await
    }
}

impl Deref for Pipeline {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

/// The streams of one pipeline, by endpoint.
#[derive(Debug)]
pub(crate) struct PipelineStreams {
    streams: Vec<Mutex<Option<Lane>>>,
    window: Arc<Window>,
    kib: Semaphore,
}

/// A stream, and the connections on which it was opened.
#[derive(Debug)]
struct Lane {
    stream: Arc<PipelineStream>,
    generation: Generation,
}

/// A request's share of the in-flight limits, released on drop.
pub(crate) struct Admission<'a> {
    slot: Option<Slot<'a>>,
    _kib: SemaphorePermit<'a>,
}

impl Admission<'_> {
    /// Lets another request into the window. The memory of this one still counts.
    pub(crate) fn leave_window(&mut self) {
        self.slot = None;
    }
}

impl PipelineStreams {
    pub(crate) fn new(endpoints: usize) -> Self {
        Self {
            streams: (0..endpoints).map(|_| Mutex::new(None)).collect(),
            window: Arc::default(),
            kib: Semaphore::new(PIPELINE_IN_FLIGHT_MAX_KIB as usize),
        }
    }

    /// Waits until the in-flight limits admit the request. Returns `None` on timeout.
    pub(crate) async fn admit(
        &self,
        request: &Request,
        timeout: Duration,
    ) -> Option<Admission<'_>> {
        let kib = u32::try_from(payload_bytes(request) >> 10)
            .unwrap_or(u32::MAX)
            .clamp(1, PIPELINE_IN_FLIGHT_MAX_KIB);
        if let (Some(request), Ok(kib)) = (self.window.try_enter(), self.kib.try_acquire_many(kib))
        {
            return Some(Admission { slot: Some(request), _kib: kib });
        }
        let permits = async {
            let request = self.window.enter(timeout).await;
            let kib = self.kib.acquire_many(kib).await.ok()?;
            Some(Admission { slot: Some(request), _kib: kib })
        };
        tokio::time::timeout(timeout, permits).await.ok().flatten()
    }

    /// The endpoint's stream; a new one if there is none, or the last one has ended or is on a replaced
    /// connection. That one ends with its last call.
    pub(crate) fn get_or_open(&self, index: usize, endpoint: &Endpoint) -> Arc<PipelineStream> {
        let mut slot = self.streams[index].lock();
        let generation = endpoint.connections.generation();
        let lane = match &mut *slot {
            Some(lane) if lane.generation == generation && !lane.stream.has_ended() => lane,
            slot => {
                let stream =
                    Arc::new(PipelineStream::open(endpoint.kv(), Arc::clone(&self.window)));
                slot.insert(Lane { stream, generation })
            }
        };
        Arc::clone(&lane.stream)
    }
}
