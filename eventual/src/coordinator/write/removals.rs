//! Makes an acknowledged removal take effect. A coordinator removes only the values that it knows, so it first finds
//! them, or the write fails without an effect.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_types::causal::{Field, KeyState, Reading, Update, evaluate};
use quorate_types::{Copies, probe};
use tokio::time::Instant;

use crate::coordinator::read::ReadRequest;
use crate::coordinator::write::{PlacedWrite, Writer};
use crate::error::EventualError;
use crate::request::{SessionRequirement, WriteRequest};

/// Whether a key still contains everything that an update removes.
fn still_contains(reading: &Reading, update: &Update) -> bool {
    match (reading, update) {
        (Reading::Set(set), Update::Remove(removed)) => removed.iter().all(|it| set.contains(it)),
        (Reading::Map(map), Update::Fields(updates)) => still_contains_fields(map, updates),
        (Reading::Absent, _) => false,
        _ => true,
    }
}

fn still_contains_fields(map: &BTreeMap<Bytes, Field>, updates: &[(Bytes, Update)]) -> bool {
    updates.iter().filter(|(_, update)| update.removes()).all(|(name, update)| {
        map.get(name).is_some_and(|field| match update {
            Update::Remove(removed) => removed.iter().all(|it| field.set.contains(it)),
            Update::Fields(inner) => still_contains_fields(&field.map, inner),
            _ => true,
        })
    })
}

impl Writer {
    /// Reads the key of a removal without a context, whose coordinator has no replica of it and has heard from no primary.
    /// Adds what it finds to `known`. If that is not enough, a ladder keeps only its strong rungs.
    ///
    /// # Errors
    /// Those of a get at the write's last level, such as [`EventualError::AbsenceUnknown`]. The write has had no effect.
    pub(super) async fn find_removed(
        &self,
        request: &WriteRequest,
        placed: &mut PlacedWrite,
        known: &mut KeyState,
    ) -> Result<(), EventualError> {
        let (range, placement) = (request.range, &placed.placement);
        let read = self.reader.read(ReadRequest {
            range,
            key: request.key.clone(),
            copies: placed.rungs.last().map_or(Copies::One, |rung| rung.copies),
            strict: false,
            wanted: SessionRequirement::default(),
            deadline: match request.strong.first() {
                Some(first) => Instant::now() + self.host.step_timeout(placement, *first),
                None => request.last_deadline(),
            },
        });
        let found = read.await.and_then(|read| {
            known.join(&read.state);
            let reading = evaluate(placement.policy, known, self.host.peers.expiry_clock());
            if read.partial && reading.is_ok_and(|it| !still_contains(&it, &request.update)) {
                return Err(EventualError::AbsenceUnknown { range });
            }
            Ok(())
        });
        if found.is_err() {
            probe!("route: removal could not find its values");
            placed.rungs.clear();
        }
        found.or_else(|error| if request.strong.is_empty() { Err(error) } else { Ok(()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_needs_each_element_and_field_that_it_names() {
        let remove = |element: &'static str| Update::Remove(vec!["a".into(), element.into()]);
        let set = ["a", "b"].map(Bytes::from).into();
        let tags = Field { set, ..Field::default() };
        assert!(still_contains(&Reading::Set(tags.set.clone()), &remove("b")));
        assert!(!still_contains(&Reading::Set(tags.set.clone()), &remove("c")));
        assert!(!still_contains(&Reading::Absent, &Update::Delete));

        let map = Reading::Map([("tags".into(), tags)].into());
        let cases = [
            ("tags", remove("b"), true),
            ("tags", remove("c"), false),
            ("tags", Update::Delete, true),
            ("name", Update::Delete, false),
            ("name", Update::Put("Ada".into()), true),
        ];
        for (name, update, expected) in cases {
            let update = Update::Fields(vec![(name.into(), update)]);
            assert_eq!(still_contains(&map, &update), expected, "{update:?}");
        }
    }
}
