//! The `Watch` service: opens the stream of one watch, and starts the task that fills it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll, ready};
use std::time::Duration;

use futures::stream::Stream;
use quorate_proto::v1;
use quorate_proto::v1::watch_server::Watch;
use quorate_types::RangeId;
use quorate_types::limits::TIMEOUT_DEFAULT;
use quorate_types::planted::{Bug, is_planted};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::{Response, Status};

use super::WatchSpec;
use super::positions::RangeCursor;
use super::resume::start_positions;
use super::stalls::Stalls;
use super::task::WatchTask;
use crate::access::Principal;
use crate::request::context::address_of;
use crate::request::errors::GatewayError;
use crate::request::fields::default_keyspace;
use crate::request::key::keyspace;
use crate::secrets::Secrets;
use crate::watch::Watches;
use crate::watch::limits::WatchPermit;

/// Default interval between progress notifications.
const PROGRESS_INTERVAL_DEFAULT: Duration = Duration::from_secs(5);
/// The intervals that a client may request.
const PROGRESS_INTERVAL_MS: std::ops::RangeInclusive<u32> = 100..=600_000;
/// With this header, a watch returns secrets encrypted. Links send it, because they store what they receive.
const STORED_VALUES_HEADER: &str = "quorate-stored-values";

/// The `Watch` service of one node.
#[derive(Clone, Debug)]
pub struct WatchService {
    watches: Arc<Watches>,
}

impl WatchService {
    /// Creates the service for a node's watches.
    pub fn new(watches: Arc<Watches>) -> WatchService {
        WatchService { watches }
    }
}

/// The messages of one watch.
pub struct WatchMessages {
    queue: mpsc::Receiver<Result<v1::WatchResponse, Status>>,
    /// Decrypts secrets; `None`: values are returned as stored.
    decryptor: Option<Arc<Secrets>>,
}

impl Stream for WatchMessages {
    type Item = Result<v1::WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, task: &mut TaskContext<'_>) -> Poll<Option<Self::Item>> {
        let mut next = ready!(self.queue.poll_recv(task));
        if let (Some(secrets), Some(Ok(message))) = (&self.decryptor, &mut next)
            && let Err(error) = secrets.open_events(message)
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
        mut request: tonic::Request<v1::WatchRequest>,
    ) -> Result<Response<WatchMessages>, Status> {
        default_keyspace(&mut request.get_mut().keyspace);
        let principal = Principal::from_extensions(request.extensions());
        self.watches.authorizer.authorize(&principal, request.get_ref())?;
        let connection = address_of(request.extensions());
        let permit = self.watches.limits.open(connection)?;
        let deadline = Instant::now() + TIMEOUT_DEFAULT;
        self.watches.router.catalog_with(&request.get_ref().keyspace, deadline).await?;
        // With a stale catalog, the watch would resume in an ancestor and repeat its successors' events.
        let positions = request.get_ref().positions.iter();
        if let Some(newest_range) = positions.map(|position| RangeId(position.range)).max() {
            self.watches.router.confirm_ranges(&[newest_range], deadline).await?;
        }
        let decrypts = !request.metadata().contains_key(STORED_VALUES_HEADER);
        let stalls = Some(Stalls::new(&self.watches));
        let mut messages = self.watches.start_watch(request.into_inner(), permit, stalls)?;
        messages.decryptor = decrypts.then(|| self.watches.secrets.clone());
        Ok(Response::new(messages))
    }
}

impl Watches {
    /// Starts a watch for this process, which ends when the returned stream is dropped. Secrets stay encrypted.
    /// The caller cannot move to another node, so the watch stays open while its replicas have no leader.
    pub fn watch(
        self: &Arc<Self>,
        request: v1::WatchRequest,
        permit: WatchPermit,
    ) -> Result<WatchMessages, GatewayError> {
        self.start_watch(request, permit, None)
    }

    fn start_watch(
        self: &Arc<Self>,
        request: v1::WatchRequest,
        mut permit: WatchPermit,
        stalls: Option<Stalls>,
    ) -> Result<WatchMessages, GatewayError> {
        self.lifecycle.check_serving()?;
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        let interval = progress_interval(request.progress_interval_ms)?;
        let spec = WatchSpec::from_request(&request, keyspace, interval)?;
        let check_revision = |revision| self.read_points.check_not_in_future(revision);
        let mut starts = start_positions(&request, keyspace, &spec, check_revision)?;
        permit.add_ranges(starts.len())?;
        if is_planted(Bug::WatchForgetsPositions) && !request.positions.is_empty() {
            let forget = |source: &mut RangeCursor| {
                *source = RangeCursor::new(source.range, source.keys.clone(), None);
            };
            starts.iter_mut().for_each(forget);
        }
        let (sender, queue) = mpsc::channel(1);
        let task = WatchTask::new(self.clone(), spec, starts, stalls);
        tokio::spawn(async move {
            let _permit = permit;
            task.run(sender).await;
        });
        Ok(WatchMessages { queue, decryptor: None })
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
