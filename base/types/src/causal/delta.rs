//! One write in transit: coordinators replicate it, stand-ins keep it as a hint, and logs replay it.
//!
//! Not here: its key, which the enclosing message carries, and how it is joined (see `join`).

use bytes::Bytes;

use super::encoding::{DecodeError, Reader, Writer};
use super::record::{KeyState, LIVE_OVERHEAD_BYTES, Value};
use super::{Actor, Amendments, Dot, Dots};
use crate::ids::Author;
use crate::time::Timestamp;

const VERSION: u8 = 1;
/// The version of a delta with a basis. Written from cluster version 10 on.
const BASIS_VERSION: u8 = 2;

/// A write of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delta {
    /// The write's dot, assigned before the first send and reused by every retry.
    pub dot: Dot,
    /// The dots that it replaces. For a delete this implicitly includes its own dot.
    pub context: Dots,
    /// The value; none for a delete.
    pub value: Option<Bytes>,
    /// When it was written.
    pub timestamp: Timestamp,
    /// The time from which the value is hidden. `None` for a delete.
    pub expiry: Option<Timestamp>,
    /// The user who wrote it.
    pub author: Author,
    /// The attempt of its value. `None` for a delete.
    pub attempt: Option<super::Attempt>,
    /// The state from which an update of a set or map was planned. A replica joins it before it applies the delta.
    pub basis: Option<Box<KeyState>>,
}

impl Delta {
    /// A write that changes no value. It only adds `dot` to the clock of a replica that accepts it.
    pub const fn no_op(dot: Dot) -> Self {
        Self {
            dot,
            context: Dots::new(),
            value: None,
            timestamp: Timestamp(0),
            expiry: None,
            author: Author::NONE,
            attempt: None,
            basis: None,
        }
    }

    /// Whether [`Delta::no_op`] created it.
    pub fn is_no_op(&self) -> bool {
        *self == Self::no_op(self.dot)
    }

    /// The value as a record holds it; none for a delete.
    pub fn live_value(&self) -> Option<Value> {
        self.value.clone().map(|payload| Value {
            payload,
            timestamp: self.timestamp,
            expiry: self.expiry,
            author: self.author,
            attempt: self.attempt,
            amendments: Amendments::NONE,
        })
    }

    /// The same write, with `replace` applied to the actor of every dot that it names.
    #[must_use]
    pub fn map_actors(self, replace: &dyn Fn(Actor) -> Actor) -> Self {
        let map_dot = |dot: Dot| Dot::new(replace(dot.actor), dot.counter);
        let map_dots = |dots: &Dots| {
            let mut mapped = dots.clone();
            for (actor, counters) in dots.actors().filter(|(actor, _)| replace(*actor) != *actor) {
                mapped.remove_actor(actor);
                mapped.insert_all(replace(actor), counters);
            }
            mapped
        };
        let basis = self.basis.as_ref().map(|basis| {
            let live = basis.live().map(|(dot, value)| (map_dot(*dot), value.clone()));
            Box::new(KeyState::new(live, map_dots(basis.context())))
        });
        Self { dot: map_dot(self.dot), context: map_dots(&self.context), basis, ..self }
    }

    /// The key's state on a node that holds only this write, such as a stand-in.
    pub fn state(&self) -> KeyState {
        let mut context = self.context.clone();
        context.insert(self.dot);
        let mut state = KeyState::new(self.live_value().map(|value| (self.dot, value)), context);
        if let Some(basis) = &self.basis {
            state.join(basis);
        }
        state
    }

    /// Encodes the delta: version byte, dot, context. A delete continues with byte 0 and the timestamp (byte
    /// 2 if an author follows). A value continues with byte 1 and the value as a record encodes it. Version 2 has
    /// the encoded basis, with its length, before the dot.
    pub fn encode(&self) -> Bytes {
        let payload = self.value.as_ref().map_or(0, Bytes::len);
        let version = if self.basis.is_some() { BASIS_VERSION } else { VERSION };
        let mut writer = Writer::with_capacity(version, 2 * LIVE_OVERHEAD_BYTES + payload);
        if let Some(basis) = &self.basis {
            writer.bytes(&basis.encode());
        }
        writer.dot(self.dot);
        self.context.encode(&mut writer);
        match self.live_value() {
            Some(value) => {
                writer.byte(1);
                value.encode(&mut writer);
            }
            None => {
                writer.byte(if self.author.is_known() { 2 } else { 0 });
                writer.number(self.timestamp.0);
                writer.author(self.author);
            }
        }
        writer.finish()
    }

    /// Decodes the output of [`Delta::encode`].
    ///
    /// # Errors
    ///
    /// [`DecodeError`] for any other input.
    pub fn decode(input: &Bytes) -> Result<Self, DecodeError> {
        let (mut reader, what) = (Reader::new(input), "delta");
        let basis = match reader.byte(what)? {
            VERSION => None,
            BASIS_VERSION => Some(Box::new(KeyState::decode(&reader.bytes("basis")?)?)),
            found => return Err(DecodeError::Version { what, found }),
        };
        let dot = reader.dot()?;
        let context = Dots::decode(&mut reader)?;
        let delta = match reader.byte("delta")? {
            kind @ (0 | 2) => Self {
                dot,
                context,
                value: None,
                timestamp: Timestamp(reader.number("timestamp")?),
                expiry: None,
                author: reader.author(kind == 2)?,
                attempt: None,
                basis,
            },
            1 => {
                let value = Value::decode(&mut reader)?;
                Self {
                    dot,
                    context,
                    value: Some(value.payload),
                    timestamp: value.timestamp,
                    expiry: value.expiry,
                    author: value.author,
                    attempt: value.attempt,
                    basis,
                }
            }
            _ => return Err(DecodeError::Number("kind of delta")),
        };
        reader.finish()?;
        Ok(delta)
    }
}
