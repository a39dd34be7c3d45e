//! Chooses how a write travels. docs/internals/request-paths.md has the table of routes.

use quorate_types::Copies;
use quorate_types::causal::{MARK_UNABSORBED, Update};
use quorate_types::planted::{Bug, is_planted};

use crate::coordinator::write::rungs::FeasibleRung;
use crate::coordinator::write::{PlacedWrite, Writer};
use crate::dependencies::RangePlacement;
use crate::request::WriteRequest;
use crate::retries::SearchResult;

/// A larger value at `one` takes the Dynamo path, because it would delay the rest of its batch.
const BATCHED_VALUE_MAX_BYTES: usize = 256 << 10;

/// How a write travels. A write that must start again takes a later route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Route {
    /// In a batch of writes at `one`.
    Batched,
    /// In its own log entry, as a blind write: without reading the key on other nodes.
    Blind,
    /// In its own log entry, after reading what its level requires.
    Logged,
    /// To the overlays or records of the holders.
    Dynamo,
}

/// What a write's level allows.
#[derive(Clone, Copy, Debug)]
enum Level {
    One {
        may_queue: bool,
    },
    /// A majority of the primaries, on disk.
    Majority {
        may_be_blind: bool,
    },
    Ladder {
        may_be_blind: bool,
    },
    /// The log cannot meet it.
    Other,
}

/// The first route from `earliest` on. `is_healthy`: a new put or delete at a primary of a healthy `mixed` range.
fn choose(level: Level, is_healthy: bool, earliest: Route) -> Route {
    let first = match (level, is_healthy) {
        (Level::One { may_queue: true }, true) if earliest == Route::Batched => Route::Batched,
        (Level::Majority { may_be_blind: true } | Level::Ladder { may_be_blind: true }, true) => {
            Route::Blind
        }
        (Level::Majority { .. }, true) | (Level::Ladder { .. }, _) => Route::Logged,
        (Level::One { .. } | Level::Majority { .. } | Level::Other, _) => Route::Dynamo,
    };
    first.max(earliest)
}

impl Route {
    /// The label of the route in metrics.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Route::Batched => "batched",
            Route::Blind => "blind",
            Route::Logged => "logged",
            Route::Dynamo => "dynamo",
        }
    }
}

impl Writer {
    /// The first route, from `earliest` on, that a write can take.
    pub(super) fn route(
        &self,
        request: &WriteRequest,
        placed: &PlacedWrite,
        search: &SearchResult,
        earliest: Route,
    ) -> Route {
        let PlacedWrite { placement, replica, .. } = placed;
        if !placement.has_log {
            return Route::Dynamo;
        }
        let is_first = matches!(search, SearchResult::First);
        let is_repeated = |(id, _)| self.retries.has_coordinated(request.range, placement, id);
        let is_healthy = self.may_use_log_first(request, placement)
            && !matches!(search, SearchResult::Found(_))
            && (is_first || !request.request_id.is_some_and(is_repeated))
            && replica.permits(placement).serves;
        choose(self.level(request, placed, is_first), is_healthy, earliest)
    }

    /// Whether it is a put or delete of a range whose log is reachable, and takes such writes before the overlays do.
    pub(super) fn may_use_log_first(
        &self,
        request: &WriteRequest,
        placement: &RangePlacement,
    ) -> bool {
        placement.is_log_first()
            && self.host.options.log_first
            && matches!(request.update, Update::Put(_) | Update::Delete)
            && self.logs.is_reachable(request.range, placement)
    }

    fn level(&self, request: &WriteRequest, placed: &PlacedWrite, is_first: bool) -> Level {
        let PlacedWrite { placement, replica, rungs, .. } = placed;
        // More copies than a majority need replication, which must not wait for the commit.
        let is_majority = |rung: &FeasibleRung| {
            placement.is_log_majority(rung.copies) && rung.required == placement.majority()
        };
        // A strict rung insists on its primaries even if it falls back, and the log does not know what only a
        // minority has. A blind delete would have to fail if a write outside the log raced with it.
        let allows_blind = |rung: &FeasibleRung| {
            rung.copies == Copies::One
                || is_majority(rung)
                    && request.update != Update::Delete
                    && (!rung.strict || is_planted(Bug::BlindStrictWrite))
                    && (replica.mark() != MARK_UNABSORBED || is_planted(Bug::OverlayMarksIgnored))
        };
        let may_be_blind = is_first
            && request.seen.is_none()
            && request.sent_at.is_none()
            && !rungs.is_empty()
            && rungs.iter().all(allows_blind);
        match rungs.first() {
            _ if !request.strong.is_empty() => Level::Ladder { may_be_blind },
            Some(_) if rungs.iter().all(|rung| rung.copies == Copies::One) => {
                let leader = self.host.committed_state.leader(request.range);
                // Other nodes recognise a resent put by its value's tag. Only replication tells them of a delete.
                let may_queue = is_first
                    && request.update != Update::Delete
                    && leader.is_some_and(|leader| self.host.peers.distance(leader).is_zero())
                    && request.update.value_bytes() <= BATCHED_VALUE_MAX_BYTES
                    && replica.can_queue_write();
                Level::One { may_queue }
            }
            Some(first) if !first.memory && is_majority(first) => Level::Majority { may_be_blind },
            Some(_) | None => Level::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Route::{Batched, Blind, Dynamo, Logged};
    use super::*;

    #[test]
    fn each_level_has_its_routes() {
        // On a healthy range; after a blind attempt; on any other range.
        let cases = [
            (Level::One { may_queue: true }, [Batched, Dynamo, Dynamo]),
            (Level::One { may_queue: false }, [Dynamo, Dynamo, Dynamo]),
            (Level::Majority { may_be_blind: true }, [Blind, Logged, Dynamo]),
            (Level::Majority { may_be_blind: false }, [Logged, Logged, Dynamo]),
            (Level::Ladder { may_be_blind: true }, [Blind, Logged, Logged]),
            (Level::Ladder { may_be_blind: false }, [Logged, Logged, Logged]),
            (Level::Other, [Dynamo, Dynamo, Dynamo]),
        ];
        for (level, routes) in cases {
            let chosen = [(true, Batched), (true, Logged), (false, Batched)]
                .map(|(is_healthy, earliest)| choose(level, is_healthy, earliest));
            assert_eq!(chosen, routes, "{level:?}");
            assert_eq!(choose(level, true, Dynamo), Dynamo, "{level:?}");
        }
    }
}
