//! Which attempt of its write a request is, and the tag that all attempts share.

use std::time::Duration;

use quorate_proto::internal::WriteIdentity;
use quorate_types::causal::{Dots, WriteTag};
use quorate_types::{Timestamp, stable_hash};

use super::WriteRequest;

/// What the gateway knows about the other attempts of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AttemptKind {
    /// It is not marked as a retry. A proxy or a plain gRPC stub may have resent it all the same.
    #[default]
    First,
    /// A first attempt with an old time: it was delayed, or the client's clock is slow.
    Stale,
    /// Another attempt may have taken effect.
    Retry(RetryTimes),
}

/// When a retried write was first tried. Nodes' clocks differ, so that is an interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryTimes {
    /// The time from the first attempt to this one, by the client's clock. Zero for a delayed first attempt.
    pub age: Duration,
    /// The first attempt has a future time, so a node that has not heard of the retry cannot tell that it is late.
    pub is_clock_ahead: bool,
    /// A value with this timestamp or an earlier one was written before the first attempt.
    pub earliest: Timestamp,
    /// A value with a later timestamp was written after the first attempt was sent.
    pub latest: Timestamp,
    /// The timestamp of the retry's value.
    pub timestamp: Timestamp,
    /// Until this time by the local clock, some node would take a delayed first attempt for a new write.
    pub prompt_until: Timestamp,
}

impl AttemptKind {
    /// Whether it is not known to be a retry.
    pub(crate) const fn is_first(self) -> bool {
        !matches!(self, Self::Retry(_))
    }

    /// See [`RetryTimes::age`].
    pub(crate) const fn age(self) -> Duration {
        match self {
            Self::Retry(times) => times.age,
            Self::First | Self::Stale => Duration::ZERO,
        }
    }
}

impl WriteRequest {
    /// Its request ID and digest.
    pub(crate) fn identity(&self) -> Option<WriteIdentity> {
        let (id, _) = self.request_id?;
        Some(WriteIdentity { client: id.client.0, sequence: id.sequence, digest: self.digest })
    }

    /// What identifies the write's attempts. A retry with another context may have seen the first attempt, and would
    /// replace it, so it is a different write.
    pub(crate) fn tag(&self) -> Option<WriteTag> {
        let WriteIdentity { client, sequence, digest } = self.identity()?;
        let context = self.seen.as_ref().map(Dots::to_bytes).map_or(1, |it| stable_hash(&it));
        let numbers = [stable_hash(&self.key), client, sequence, digest.into(), context];
        Some(WriteTag::new(stable_hash(numbers.map(u64::to_be_bytes).as_flattened())))
    }
}
