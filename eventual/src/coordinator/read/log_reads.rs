//! Reads of a majority that the log serves alone, with the messages of a linearizable read.
//!
//! The nodes that confirm the leader report their overlay marks. If none holds a majority write that the log lacks,
//! this node's view is as new as the join of theirs.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_types::causal::MARK_UNABSORBED;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::probe;
use tokio::time::Instant;

use crate::coordinator::read::{ReadRequest, ReadResult, Reader};
use crate::dependencies::{CatchUp, RangePlacement};
use crate::error::EventualError;

/// The result of [`Reader::read_through_log`].
pub(crate) enum LogRead {
    Done(Box<ReadResult>),
    /// The log did not respond in time.
    Failed,
    /// The views of other nodes are needed.
    Insufficient,
}

impl Reader {
    /// Tries to serve a read from this node's view, after waiting at most `timeout` for the log.
    pub(crate) async fn read_through_log(
        &self,
        request: &ReadRequest,
        placement: &RangePlacement,
        timeout: Duration,
    ) -> Result<LogRead, EventualError> {
        let (range, holders) = (request.range, &placement.holders);
        if !placement.is_log_first()
            || !self.host.options.log_first
            || !placement.is_log_majority(request.copies)
            || holders.required_copies(request.copies)? != placement.majority()
            || !holders.is_primary(self.host.node)
            || !self.logs.is_reachable(range, placement)
        {
            return Ok(LogRead::Insufficient);
        }
        let replica = self.replicas.get(range)?;
        let ignores_marks = is_planted(Bug::OverlayMarksIgnored);
        if replica.mark() == MARK_UNABSORBED && !ignores_marks
            || replica.is_log_slow.load(Ordering::Relaxed)
        {
            return Ok(LogRead::Insufficient);
        }
        let logs = &self.host.committed_state;
        let catch_up = logs.catch_up_with_overlays(range, &request.key, Instant::now() + timeout);
        let mut primaries = match self.logs.while_reachable(range, catch_up).await {
            Some(CatchUp::Complete(witnesses)) => witnesses,
            Some(CatchUp::Unabsorbed) if ignores_marks => holders.primaries.clone(),
            Some(CatchUp::Unabsorbed) => {
                probe!("route: read left the log for unabsorbed writes");
                return Ok(LogRead::Insufficient);
            }
            Some(CatchUp::Failed) | None => {
                probe!("route: read left the log after a failure");
                return Ok(LogRead::Failed);
            }
        };
        primaries.retain(|node| holders.is_primary(*node));
        let read = match replica.fetch_with_missing(&request.key, &request.wanted.dots) {
            Ok(read) if read.missing.is_empty() && primaries.len() >= placement.majority() => read,
            Ok(_) | Err(EventualError::Filling(_)) => return Ok(LogRead::Insufficient),
            Err(error) => return Err(error),
        };
        let visible_after = self.visible_after(range, holders, placement.majority());
        Ok(LogRead::Done(Box::new(ReadResult::of_view(read, primaries, visible_after))))
    }
}
