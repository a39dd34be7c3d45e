//! Tracks whether this node is receiving the hints of an outage. Periodic repair pauses meanwhile, because it
//! would find the same writes missing and send them too.

use std::time::Duration;

use quorate_proto::internal::eventual_response::Response;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

/// A batch of hints of at least this size indicates a backlog.
const BATCH_BYTES_MIN: usize = 64 << 10;
/// The backlog has ended if no such batch arrives for this long. Writes without a hint, and sessions that
/// need them, wait as long for repair.
const GAP_MAX: Duration = Duration::from_secs(2);
/// Repair resumes after this long even if hints keep arriving.
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// When the first and the latest batch of the current backlog arrived.
#[derive(Default)]
pub(crate) struct Backlog(Mutex<Option<(Instant, Instant)>>);

impl Backlog {
    pub(crate) fn record_batch(&self, bytes: usize) {
        if bytes >= BATCH_BYTES_MIN {
            let (mut times, now) = (self.0.lock(), Instant::now());
            let current = times.filter(|(_, latest)| now - *latest < GAP_MAX);
            *times = Some((current.map_or(now, |(first, _)| first), now));
        }
    }

    /// Adds [`Backlog::is_arriving`] to the responses of a repair.
    pub(crate) fn report_in(&self, mut response: Response) -> Response {
        match &mut response {
            Response::TreeSums(sums) => sums.has_backlog = self.is_arriving(),
            Response::Joined(joined) => joined.has_backlog = self.is_arriving(),
            _ => {}
        }
        response
    }

    pub(crate) fn is_arriving(&self) -> bool {
        self.0.lock().is_some_and(|(first, latest)| {
            latest.elapsed() < GAP_MAX && first.elapsed() < PAUSE_MAX
        })
    }
}
