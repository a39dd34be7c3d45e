//! Converts changes to typed keys between wire messages and the causal store's updates.
//!
//! The store, not this module, checks that a change suits its keyspace and merges concurrent writes.

use bytes::Bytes;
use quorate_types::FieldError;
use quorate_types::causal::{MAP_DEPTH_MAX, Update};

use crate::v1::{self, change::Change, change::Elements, change::Field, change::Fields};

/// Converts an update to its wire form. A link's update has none: it becomes an empty change, which is
/// rejected.
pub fn to_wire(update: Update) -> v1::Change {
    let change = match update {
        Update::Put(value) => Change::Put(value),
        Update::PutLatest(value) => Change::PutLatest(value),
        Update::Delete => Change::Delete(true),
        Update::Increment(amount) => Change::Increment(amount),
        Update::Add(elements) => Change::Add(Elements { elements }),
        Update::Remove(elements) => Change::Remove(Elements { elements }),
        Update::Fields(fields) => {
            let fields = fields
                .into_iter()
                .map(|(name, update)| Field { name, change: Some(to_wire(update)) });
            Change::Fields(Fields { fields: fields.collect() })
        }
        Update::Assigned(_) => return v1::Change { change: None },
    };
    v1::Change { change: Some(change) }
}

/// Converts a wire change to an update for the causal store.
///
/// # Errors
///
/// [`FieldError`] if the change is empty or its maps are nested too deeply.
pub fn from_wire(change: Option<&v1::Change>) -> Result<Update, FieldError> {
    update_at(change, 0)
}

fn update_at(change: Option<&v1::Change>, depth: usize) -> Result<Update, FieldError> {
    let Some(change) = change.and_then(|change| change.change.as_ref()) else {
        let message = "expected one of put, put_latest, delete, increment, add, remove, fields";
        return Err(FieldError::new("change", message));
    };
    Ok(match change {
        Change::Put(value) => Update::Put(value.clone()),
        Change::PutLatest(value) => Update::PutLatest(value.clone()),
        Change::Delete(_) => Update::Delete,
        Change::Increment(amount) => Update::Increment(*amount),
        Change::Add(elements) => Update::Add(elements.elements.clone()),
        Change::Remove(elements) => Update::Remove(elements.elements.clone()),
        Change::Fields(fields) => {
            if depth >= MAP_DEPTH_MAX {
                let problem = format!("maps are nested deeper than {MAP_DEPTH_MAX}");
                return Err(FieldError::new("change.fields", problem));
            }
            let fields = fields.fields.iter().map(|field| {
                let update = update_at(field.change.as_ref(), depth + 1)?;
                Ok((field.name.clone(), update))
            });
            Update::Fields(fields.collect::<Result<_, FieldError>>()?)
        }
    })
}

/// The payload size of a change in bytes: values, elements and field names.
pub fn bytes_of(change: Option<&v1::Change>) -> usize {
    match change.and_then(|change| change.change.as_ref()) {
        Some(Change::Put(value) | Change::PutLatest(value)) => value.len(),
        Some(Change::Add(elements) | Change::Remove(elements)) => {
            elements.elements.iter().map(Bytes::len).sum()
        }
        Some(Change::Fields(fields)) => {
            let fields = fields.fields.iter();
            let bytes = fields.map(|field| field.name.len() + bytes_of(field.change.as_ref()));
            bytes.sum()
        }
        Some(Change::Delete(_) | Change::Increment(_)) | None => 0,
    }
}

/// Whether any part of a change increments a counter, which makes the change non-idempotent.
pub fn increments(change: Option<&v1::Change>) -> bool {
    match change.and_then(|change| change.change.as_ref()) {
        Some(Change::Increment(_)) => true,
        Some(Change::Fields(fields)) => {
            let mut fields = fields.fields.iter();
            fields.any(|field| increments(field.change.as_ref()))
        }
        Some(
            Change::Put(_)
            | Change::PutLatest(_)
            | Change::Delete(_)
            | Change::Add(_)
            | Change::Remove(_),
        )
        | None => false,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn nested(update: Update, depth: usize) -> Update {
        (0..depth).fold(update, |inner, _| Update::Fields(vec![("f".into(), inner)]))
    }

    #[test]
    fn updates_round_trip() {
        let elements = || vec!["a".into(), "bc".into()];
        let updates = [
            (Update::Put("value".into()), 5),
            (Update::PutLatest("v".into()), 1),
            (Update::Delete, 0),
            (Update::Increment(-7), 0),
            (Update::Add(elements()), 3),
            (Update::Remove(elements()), 3),
            (nested(Update::Add(elements()), 2), 5),
        ];
        for (update, bytes) in updates {
            let wire = to_wire(update.clone());
            assert_eq!(from_wire(Some(&wire)).unwrap(), update);
            assert_eq!(bytes_of(Some(&wire)), bytes, "{update:?}");
            assert_eq!(increments(Some(&wire)), !update.is_repeatable());
        }
        assert!(increments(Some(&to_wire(nested(Update::Increment(1), 2)))));
    }

    #[test]
    fn empty_or_too_deep_changes_are_rejected() {
        assert_eq!(from_wire(None).unwrap_err().field, "change");
        let deep = to_wire(nested(Update::Delete, MAP_DEPTH_MAX + 1));
        assert_eq!(from_wire(Some(&deep)).unwrap_err().field, "change.fields");
        let fits = to_wire(nested(Update::Delete, MAP_DEPTH_MAX));
        assert!(from_wire(Some(&fits)).is_ok());
    }
}
