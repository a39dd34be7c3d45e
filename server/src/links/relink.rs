//! Links between two keyspaces that both have a past.
//!
//! Without the pairs of an earlier link, a value that only one keyspace has may be new, or deleted in the other. The
//! operator therefore chooses: both keep all values, or one keyspace wins. Until the first comparison has ended, the
//! loser's older values without a pair are then removed instead of copied.

use quorate_gateway::{Gateway, GatewayError};
use quorate_proto::v1::{self, LinkWinner};
use quorate_types::Timestamp;
use quorate_types::causal::{Dot, Dots, KeyState, Part, Value};
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::planted::{Bug, is_planted};
use tokio::time::{Instant, sleep};

use super::LinkError;
use super::admin::await_remote_cluster;
use super::origins::{first_rows, may_share_amounts};
use super::pairs::Plan;
use super::side::{Descriptions, Side, Sides, describe};

/// The keyspace that gives way to the other.
#[derive(Clone, Debug)]
pub(super) struct Loser {
    pub(super) side: usize,
    /// Its later writes are replicated as usual.
    before: Timestamp,
    /// The values of a key that have a lease. They stay, because their holders are alive.
    pub(super) leased: Dots,
}

impl Loser {
    pub(super) fn of(link: &v1::Link) -> Option<Loser> {
        let side = match link.winner() {
            LinkWinner::Local => 1,
            LinkWinner::Remote => 0,
            LinkWinner::Both | LinkWinner::Unspecified => return None,
        };
        Some(Loser { side, before: Timestamp(link.wins_before), leased: Dots::new() })
    }

    /// Whether a value of `side` that has no equal on the other side is removed.
    pub(super) fn gives_up(&self, side: usize, dot: Dot, value: &Value) -> bool {
        side == self.side && value.timestamp < self.before && !self.leased.contains(dot)
    }

    /// Whether the loser's copy of a value counts as another value, because of a touch in either keyspace.
    pub(super) fn has_other_expiry(&self, copies: [(Dot, &Value); 2]) -> bool {
        let (dot, own) = copies[self.side];
        own.expiry != copies[1 - self.side].1.expiry
            && own.amendments.touched < self.before
            && self.gives_up(self.side, dot, own)
    }

    /// Makes the values that the loser gets replace its tombstones, which a link sees only as dots of the context.
    pub(super) fn replace_tombstones(&self, states: [&KeyState; 2], plan: &mut Plan) {
        let (state, change) = (states[self.side], &mut plan.changes[self.side]);
        if !change.adds.is_empty() {
            let live: Dots = state.live().map(|(dot, _)| *dot).collect();
            change.replaces.union(&state.context().without(&live));
        }
    }

    /// Whether `side` gets back a part of a typed key that it has replaced. It does not if a newer amount may
    /// contain that part.
    pub(super) fn takes_back(&self, side: usize, state: &KeyState, part: Dot) -> bool {
        side == self.side
            && !state.live().any(|(dot, value)| {
                dot.actor == part.actor
                    && value.timestamp >= self.before
                    && Part::is_amount(&value.payload)
            })
    }
}

/// Decides how a new bidirectional link joins two existing keyspaces, and records that in `link`.
///
/// # Errors
///
/// `FIELD_INVALID` if the link could undo deletes or count amounts twice, and the request does not allow that.
pub(super) async fn choose_winner(
    gateway: &Gateway,
    link: &mut v1::Link,
    request: &v1::CreateLinkRequest,
    has_counters: bool,
    deadline: Instant,
) -> Result<(), GatewayError> {
    link.set_winner(request.winner());
    let loser = Loser::of(link);
    let inspect = async {
        let sides = [Side::local(gateway, link), Side::remote(gateway, link)?];
        let described = describe(&sides).await?;
        let problem = if loser.is_some() || request.force {
            None
        } else if has_counters
            && !is_planted(Bug::LinkRestoredCounters)
            && may_share_amounts(&sides, &described).await?
        {
            Some(
                "has keys in both clusters, and some came from a backup, a recovery or a third cluster, so \
                 counters could count the same amounts twice; choose the cluster whose counters are right with \
                 --winner local or --winner remote, or use --force to add the counters together",
            )
        } else if request.winner() == LinkWinner::Unspecified
            && may_undo_deletes(&sides, &described).await?
        {
            Some(
                "has had a link before, and a new one cannot tell which values were deleted or replaced since; \
                 use --winner local or --winner remote to give both clusters the contents of one, or --winner \
                 both to keep all values of both, which brings back the deleted ones",
            )
        } else {
            None
        };
        Ok((described, problem))
    };
    let (described, problem) = await_remote_cluster(gateway, link, inspect, deadline).await?;
    if let Some(problem) = problem {
        return Err(GatewayError::field("keyspace", format!("`{}` {problem}", link.keyspace)));
    }
    if let Some(loser) = loser {
        link.wins_before = Timestamp(described[loser.side].now).saturating_add(CLOCK_OFFSET_MAX).0;
        // Once the command has returned, every node of the loser is past that time.
        sleep(2 * CLOCK_OFFSET_MAX).await;
    }
    Ok(())
}

/// Whether one keyspace may have values that the other has had, and has deleted or replaced.
async fn may_undo_deletes(sides: &Sides, described: &Descriptions) -> Result<bool, LinkError> {
    let was_linked = described.each_ref().map(|it| it.was_linked);
    if was_linked == [false; 2] {
        return Ok(false);
    }
    let has_keys = [first_rows(&sides[0]).await?.is_some(), first_rows(&sides[1]).await?.is_some()];
    let is_new = |side: usize| !was_linked[side] && !has_keys[side];
    Ok(has_keys.contains(&true) && !is_new(0) && !is_new(1))
}
