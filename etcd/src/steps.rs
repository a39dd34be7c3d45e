//! Deadlines for calls with many steps, such as paginated reads. While such a call makes progress, only the
//! client's timeout limits it.

use quorate_gateway::request::deadline;
use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::TIMEOUT_DEFAULT;

/// The deadlines of one call's steps. Each step gets the default timeout of a single call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Steps {
    /// The client's deadline, if it set one.
    over: Option<Instant>,
}

impl Steps {
    /// Reads the client's timeout from the call's metadata.
    ///
    /// # Errors
    ///
    /// The timeout header is malformed.
    pub(super) fn of(metadata: &MetadataMap) -> Result<Steps, Status> {
        let timeout = deadline::asked(metadata)?;
        Ok(Steps {
            over: timeout.map(|timeout| Instant::now() + timeout),
        })
    }

    /// Requires all steps to finish by `deadline`.
    pub(super) fn until(over: Instant) -> Steps {
        Steps { over: Some(over) }
    }

    /// Returns the deadline of a step that starts now.
    pub(super) fn next(&self) -> Instant {
        let step = Instant::now() + TIMEOUT_DEFAULT;
        self.over.map_or(step, |over| over.min(step))
    }
}
