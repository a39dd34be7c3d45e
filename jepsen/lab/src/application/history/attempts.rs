//! Merges a refused attempt into the one that repeats it, because the program has made only one request.

use std::time::Duration;

use super::{Event, History, Key, Outcome};

/// A request without an ID that follows a refusal within this time counts as its retry.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The number of a key's latest events that are searched.
const LOOKBACK_MAX: usize = 64;

/// Whether `later` is another attempt of the request that was refused. A client may reconnect in between, so the
/// connection does not count.
fn repeats(later: &Event, refused: &Event) -> bool {
    let written = |event: &Event| event.access.values.first().map(|value| value.hash);
    let is_in_time = later.begin < refused.end + BACKOFF_MAX
        && (later.begin >= refused.end || !refused.is_delivered)
        && (written(refused).is_none() || written(refused) == written(later));
    matches!(refused.outcome, Outcome::Refused(_))
        && later.begin > refused.begin
        && (later.api, later.name, later.is_first) == (refused.api, refused.name, refused.is_first)
        && (&later.level, later.write_id) == (&refused.level, refused.write_id)
        && (later.write_id.is_some() || is_in_time)
}

impl History {
    /// Removes the refused attempt that `event` repeats, and returns the event for both. Returns `None` if `event` is
    /// itself a refusal whose retry has overtaken it.
    pub(in crate::application) fn merge_attempts(
        &mut self,
        keyspace: &str,
        mut event: Event,
    ) -> Option<Event> {
        let Some(events) = self.keys.get_mut(&Key::new(keyspace, &event.access.key)) else {
            return Some(event);
        };
        let recent = events.len().saturating_sub(LOOKBACK_MAX)..events.len();
        let retry = recent.clone().find(|at| repeats(&events[*at], &event));
        let refusals = recent.filter(|at| repeats(&event, &events[*at]));
        let refusal = refusals.max_by_key(|at| events[*at].source == event.source);
        let (is_first, is_faulted) = (event.is_first, event.fault.is_some());
        let (other_fault, merged) = match (retry, refusal) {
            (Some(at), _) => {
                let fault = events[at].fault;
                events[at].fault = fault.or(event.fault);
                (fault, None)
            }
            (None, Some(at)) => {
                let refused = events.remove(at);
                self.events -= 1;
                (event.begin, event.fault) = (refused.begin, event.fault.or(refused.fault));
                (refused.fault, Some(event))
            }
            (None, None) => return Some(event),
        };
        if is_first {
            self.calls -= 1;
            self.faulted_calls -= usize::from(is_faulted && other_fault.is_some());
        }
        merged
    }
}
