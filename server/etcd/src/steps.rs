//! Deadlines for calls with many steps, such as paginated reads. While such a call makes progress, only the
//! client's timeout limits it.

use quorate_gateway::request::deadline;
use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::TIMEOUT_DEFAULT;

/// The deadlines of one call's steps. Each step gets the default timeout of a single call.
#[derive(Clone, Copy, Debug)]
pub(super) struct StepDeadlines {
    /// The client's deadline, if it set one.
    deadline: Option<Instant>,
}

impl StepDeadlines {
    /// Reads the client's timeout from the call's metadata.
    ///
    /// # Errors
    ///
    /// The timeout header is malformed.
    pub(super) fn from_metadata(metadata: &MetadataMap) -> Result<StepDeadlines, Status> {
        let timeout = deadline::requested_timeout(metadata)?;
        Ok(StepDeadlines { deadline: timeout.map(|timeout| Instant::now() + timeout) })
    }

    /// Requires all steps to finish by `deadline`.
    pub(super) fn until(deadline: Instant) -> StepDeadlines {
        StepDeadlines { deadline: Some(deadline) }
    }

    /// Returns the deadline of a step that starts now.
    pub(super) fn next(&self) -> Instant {
        let step = Instant::now() + TIMEOUT_DEFAULT;
        self.deadline.map_or(step, |deadline| deadline.min(step))
    }
}
