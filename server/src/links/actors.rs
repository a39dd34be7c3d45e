//! Assigns the dots of the values that a link writes to one cluster. Pure logic without I/O.
//!
//! A link that knows a write's dot in advance can store it first and repeat the write any number of times.
//! Safety needs only that no dot is assigned twice. To keep the clocks small, each range has one actor, whose
//! dots then have no gaps, and a successor range continues the actor of an ancestor where it can.

use quorate_proto::v1::{self, link_actors};
use quorate_types::causal::{Actor, Dot, Dots};

use super::pairs::{dot_from_wire, dot_to_wire};

/// Maximum number of actors that are remembered for one cluster. The least recently used one is dropped.
const ACTORS_MAX: usize = 8_192;

/// Assigns the next dot for a key of `range` whose causal context is `context`. The caller must store
/// `actors` before it writes the dot. Copies of leased values have actors of their own.
pub(super) fn next_dot(
    actors: &mut v1::LinkActors,
    range: u64,
    context: &Dots,
    is_leased: bool,
    random: impl FnOnce() -> u64,
) -> Dot {
    let actors = &mut actors.actors;
    let last_of = |entry: &link_actors::Actor| dot_from_wire(entry.last.unwrap_or_default());
    let is_inherited = |entry: &link_actors::Actor| {
        let last = last_of(entry);
        let known = context.counters(last.actor);
        known.is_some_and(|counters| counters.gapless() == last.counter)
    };
    let fits =
        |entry: &link_actors::Actor| last_of(entry).actor.writes_leased_copies() == is_leased;
    let own = actors.iter().rposition(|entry| entry.range == range && fits(entry));
    let found = own.or_else(|| actors.iter().rposition(|entry| fits(entry) && is_inherited(entry)));
    let next = found
        .map(|at| last_of(&actors.remove(at)))
        .map(|last| Dot::new(last.actor, last.counter + 1));
    // The range can know the next dot only if the link's state was rolled back.
    let next = next.filter(|dot| !context.contains(*dot));
    let new_actor = if is_leased { Actor::for_leased_copies } else { Actor::for_link };
    let dot = next.unwrap_or_else(|| Dot::new(new_actor(random()), 1));
    if actors.len() >= ACTORS_MAX {
        actors.remove(0);
    }
    actors.push(link_actors::Actor { range, last: Some(dot_to_wire(dot)) });
    dot
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_successor_continues_an_actor() {
        let mut actors = v1::LinkActors::default();
        let dot = |actor, counter| Dot::new(Actor::for_link(actor), counter);
        let mut next =
            |range, context: &Dots, random| next_dot(&mut actors, range, context, false, || random);
        assert_eq!(next(10, &Dots::new(), 1), dot(1, 1));
        assert_eq!(next(10, &Dots::new(), 2), dot(1, 2));
        assert_eq!(next(11, &Dots::new(), 3), dot(3, 1));
        // Range 10 splits into 12 and 13.
        let inherited = Dots::up_to(Actor::for_link(1), 2);
        assert_eq!(next(13, &inherited, 4), dot(1, 3));
        assert_eq!(next(12, &inherited, 5), dot(5, 1));
        // A dot that the range knows is not assigned again.
        assert_eq!(next(11, &Dots::up_to(Actor::for_link(3), 9), 6), dot(6, 1));
    }
}
