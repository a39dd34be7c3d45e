//! The durations that several components share. In a request, one may start a hedge or a fallback, but only the
//! request's deadline or an unreachable node makes it fail.

use std::time::Duration;

/// A response that takes longer is overdue. The sender gives up if the peer is unreachable, or falls back if it can.
pub(crate) const RESPONSE_OVERDUE: Duration = Duration::from_secs(1);
/// Background work counts an exchange as lost once a reachable peer has been silent for this long.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long background work waits for a log to commit one entry.
pub(crate) const BACKGROUND_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest that a background task waits for another one's signal.
pub(crate) const SIGNAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between the rounds of maintenance, and of hinted handoff while there are hints.
pub(crate) const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// The interval at which a wait checks a condition that has no signal, such as a peer's reachability.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How long a write that no client waits for waits for others to share its message or log entry.
pub(crate) const BATCH_DELAY: Duration = Duration::from_millis(1);
