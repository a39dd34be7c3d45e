//! A client's write, and its result.

use std::time::Duration;

use bytes::Bytes;
use quorate_types::causal::{Dot, Dots, KeyState, TOMBSTONE_EXPIRY, Update};
use quorate_types::{Ack, Author, Copies, RangeId, RequestId, Revision, Timestamp};
use tokio::time::Instant;

use crate::error::EventualError;
use crate::quorum::Acks;
use crate::request::fallback::Fallback;
use crate::request::removal::Removal;
use crate::request::session::SessionRequirement;

/// Maximum time that a write waits for the coordinator's own sync before it is sent to other holders.
const LOCAL_SYNC_WAIT_MAX: Duration = Duration::from_millis(100);

/// One rung of an eventual write.
#[derive(Clone, Copy, Debug)]
pub struct WriteRung {
    /// How many nodes must acknowledge the write.
    pub copies: Copies,
    /// Whether only primaries count.
    pub strict: bool,
    /// When a node acknowledges the write.
    pub ack: Ack,
    /// The deadline for meeting this rung.
    pub deadline: Instant,
}

/// The writes of the range that a write's session has seen.
#[derive(Clone, Debug, Default)]
pub struct SessionDots {
    /// The dots, including those of the log. Empty if the session has seen nothing, or there is no session.
    pub dots: Dots,
    /// Those of `dots` that the write replaces even if its coordinator lacks them.
    pub replaced: Dots,
    /// Those of `dots` that the session may or may not have seen for this key. The write reads replicas that have them.
    pub awaited: SessionRequirement,
}

/// A client's write.
#[derive(Clone, Debug)]
pub struct WriteRequest {
    /// The range that contains the key.
    pub range: RangeId,
    /// The encoded key.
    pub key: Bytes,
    /// The change to apply.
    pub update: Update,
    /// The client's causal context; `None` if it sent none.
    pub seen: Option<Dots>,
    /// The writes that its session has seen. They apply only if the client sent no context.
    pub session: SessionDots,
    /// Set if the write was delayed on its way here. Without a context, values written after this time are not
    /// replaced; see `retries::late_writes`.
    pub sent_at: Option<Timestamp>,
    /// From this time on, a retry that this node has not heard of may have been acknowledged. Values written later are
    /// not replaced. `None` if the client's time is not trusted.
    pub prompt_until: Option<Timestamp>,
    /// Whether another attempt may have taken effect.
    pub attempt: super::AttemptKind,
    /// The time from which the value is hidden. A delete with [`TOMBSTONE_EXPIRY`] stores a tombstone.
    pub expiry: Option<Timestamp>,
    /// For a merge that keeps the expiry that it has read: the log's revision at that read; otherwise zero.
    pub read_at: Revision,
    /// When it was written, by the coordinator's hybrid clock.
    pub timestamp: Timestamp,
    /// The user who wrote it.
    pub author: Author,
    /// The client's request ID, and the time of its first attempt.
    pub request_id: Option<(RequestId, Timestamp)>,
    /// Digest of the client's request, which tells a retry from a reused request ID; 0: none.
    pub digest: u32,
    /// The deadlines of the ladder's leading strong rungs, which try the range's Raft log first.
    pub strong: Vec<Instant>,
    /// The eventual rungs, the preferred one first; at least one.
    pub rungs: Vec<WriteRung>,
}

impl WriteRequest {
    /// Whether it is a client's write, and not a copy that a link makes.
    pub(crate) fn is_from_client(&self) -> bool {
        !matches!(self.update, Update::Assigned(_))
    }

    /// Whether it is a delete that also beats the older values which it has not seen.
    pub(crate) fn stores_tombstone(&self) -> bool {
        self.update == Update::Delete && self.expiry == Some(TOMBSTONE_EXPIRY)
    }

    /// Whether a coordinator applies it without knowing its earlier attempts, and it may add a value.
    pub(crate) fn may_restore_value(&self) -> bool {
        self.is_from_client()
            && self.update.is_repeatable()
            && !matches!(self.update, Update::Delete | Update::Remove(_))
    }

    /// The earliest deadline of any rung.
    pub(crate) fn first_deadline(&self) -> Instant {
        let eventual = self.rungs.iter().map(|rung| rung.deadline);
        let all = self.strong.iter().copied().chain(eventual);
        all.min().unwrap_or_else(Instant::now)
    }

    /// The deadline of the last rung.
    pub(crate) fn last_deadline(&self) -> Instant {
        let eventual = self.rungs.last().map(|rung| rung.deadline);
        eventual.or(self.strong.last().copied()).unwrap_or_else(Instant::now)
    }

    /// How long it waits for the coordinator's own sync before it is sent to other holders.
    pub(crate) fn local_sync_timeout(&self) -> Duration {
        let deadline =
            self.rungs.first().map_or_else(|| self.first_deadline(), |rung| rung.deadline);
        LOCAL_SYNC_WAIT_MAX.min(deadline.saturating_duration_since(Instant::now()) / 2)
    }

    /// Waits for the local disk, which may be stalled, until the last rung's deadline.
    pub(crate) async fn await_disk<T>(
        &self,
        disk: impl Future<Output = T>,
    ) -> Result<T, EventualError> {
        let done = tokio::time::timeout_at(self.last_deadline(), disk).await;
        done.map_err(|_| EventualError::TooFewAcks { required: 1, stored: 0 })
    }
}

/// The result of a successful write.
#[derive(Clone, Debug)]
pub struct WriteResult {
    /// The range that issued the write's dots.
    pub range: RangeId,
    /// What a delete removed; `None` for other writes.
    pub removal: Option<Removal>,
    /// The index of the rung that was met, counting the strong rungs first.
    pub rung: usize,
    /// The revision, if a strong rung was met.
    pub committed: Option<Revision>,
    /// Whether the range has a log that may not have the write yet.
    pub is_tentative: bool,
    /// Why the write may not behave as on one copy.
    pub fallback: Option<Fallback>,
    /// The session's writes that it did not wait for; see [`SessionRequirement::best_effort_after`].
    pub session_missing: Dots,
    /// Why each earlier rung failed.
    pub failed: Vec<&'static str>,
    /// The write's dot; the first one if it has several deltas.
    pub dot: Dot,
    /// The dots of all its deltas.
    pub dots: Dots,
    /// The nodes that had acknowledged it when the rung was met.
    pub tally: Acks,
    /// The key's state at the coordinator after the write.
    pub state: KeyState,
    /// Whether an earlier attempt had already been applied.
    pub replayed: bool,
    /// Time until it was stored here.
    pub stored_after: Duration,
}
