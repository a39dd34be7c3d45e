//! Keeps a session from seeing a value again that it has seen expired.
//!
//! Weak gets hide values by their node's clock. Snapshots, linearizable reads and other nodes may still have them, so the
//! token records the latest expiry that the session has seen pass. Weak reads then hide all values that expire by that
//! time, and the requests that the log orders wait until it has passed there.

use std::sync::Arc;
use std::time::Duration;

use quorate_raft::{Group, RaftNode};
use quorate_types::causal::{ExpiryRule, KeyState};
use quorate_types::expiry_clock::SeenExpiries;
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{ConflictPolicy, ExpiryClock, Timestamp};
use tokio::time::Instant;

use super::Causality;
use super::session::Session;

/// After this time a value is overdue, and the log hides it from any request.
pub(crate) const EXPIRY_WAIT_MAX: Duration = Duration::from_secs(2);

/// The expiries of a request whose token has seen values expire up to `until`. `None` if tokens cannot record them yet.
pub(super) fn seen_expiries(until: Timestamp, node: &RaftNode) -> Option<Arc<SeenExpiries>> {
    if until == Timestamp::ZERO {
        return node.catalog().is_upgraded().then(|| Arc::new(SeenExpiries::new(until)));
    }
    // A later time comes from a wrong clock, and would hide live values.
    let is_sound = until <= node.expiry_clock().wall().saturating_add(2 * CLOCK_OFFSET_MAX);
    Some(Arc::new(SeenExpiries::new(if is_sound { until } else { Timestamp::ZERO })))
}

impl Causality {
    /// The clock by which a session reads a key in the eventual store. Records what has expired by it.
    pub(crate) fn read_clock(
        &self,
        session: &Session,
        policy: ConflictPolicy,
        state: &KeyState,
    ) -> ExpiryClock {
        let Some(seen) = session.expiries() else { return self.node.expiry_clock() };
        let clock = seen.advance(self.node.expiry_clock());
        if state.live().any(|(_, value)| !value.is_visible(clock)) {
            let lifetimes = ExpiryRule::of(policy).lifetimes(state.live()).into_iter();
            lifetimes.filter(|it| clock.has_expired(*it)).for_each(|it| seen.record(clock, it));
        }
        clock
    }

    /// The latest expiry that a session has seen pass, if the log may not have passed it yet.
    pub(crate) fn recent_expiry(&self, session: &Session) -> Option<Timestamp> {
        let until = session.expiries()?.earlier();
        let is_recent = || until.saturating_add(EXPIRY_WAIT_MAX) > self.node.expiry_clock().wall();
        (until != Timestamp::ZERO && is_recent()).then_some(until)
    }

    /// When the leader may propose a write of a session, if its clock is behind the one by which the session has read.
    pub(crate) fn earliest_proposal(&self, session: &Session, group: &Group) -> Option<Instant> {
        let lag = group.until_entry_time(self.recent_expiry(session)?);
        (!lag.is_zero()).then(|| Instant::now() + lag.min(EXPIRY_WAIT_MAX))
    }
}
