//! The payloads of typed keys: the contribution of one live dot to a counter, set or map CRDT.
//!
//! A typed key combines its live dots: each adds an amount, an element, or a part of a field. Joining records
//! therefore also joins counters, sets and maps, without knowing their type. Not here: combining the parts
//! (see `evaluate`), and which dots a write replaces (see `write`).

use bytes::Bytes;
use thiserror::Error;

use super::Dot;
use super::encoding::{DecodeError, Reader, Writer};

/// Maximum nesting depth of maps.
pub const MAP_DEPTH_MAX: usize = 8;

const AMOUNT: u8 = 1;
const ELEMENT: u8 = 2;
const REGISTER: u8 = 3;
const LATEST: u8 = 4;
const FIELD: u8 = 5;
const LINKED: u8 = 6;

/// The origin of a part that a link replicated from another cluster. Local increments never fold such an
/// amount, because the source cluster may fold the original at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// The keyspace's incarnation in the source cluster.
    pub keyspace: u64,
    /// The write's dot in the source cluster.
    pub dot: Dot,
}

impl Origin {
    /// Splits a payload into its origin, if it has one, and the encoded part.
    pub fn split_payload(payload: &Bytes) -> (Option<Origin>, Bytes) {
        let mut reader = Reader::new(payload);
        let mut read = || {
            reader.byte("part").ok().filter(|kind| *kind == LINKED)?;
            let keyspace = reader.number("origin").ok()?;
            let dot = reader.dot().ok()?;
            Some(Origin { keyspace, dot })
        };
        match read() {
            Some(origin) => (Some(origin), reader.rest()),
            None => (None, payload.clone()),
        }
    }

    /// Prefixes an encoded part with this origin: byte 6, keyspace, dot, part.
    pub fn prefix(self, part: &[u8]) -> Bytes {
        let mut writer = Writer::default();
        writer.byte(LINKED);
        writer.number(self.keyspace);
        writer.dot(self.dot);
        writer.raw(part);
        writer.finish()
    }
}

/// The contribution of one live dot to a typed key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Part {
    /// An amount of a counter.
    Amount(i64),
    /// An element of a set.
    Element(Bytes),
    /// A value of a map's field; concurrent ones are siblings.
    Register(Bytes),
    /// A value of a map's field; reads show the latest of concurrent ones.
    Latest(Bytes),
    /// A part nested in the named field of a map.
    Field(Bytes, Box<Part>),
}

/// Why a payload is not a valid part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum PartError {
    /// The bytes do not decode.
    #[error("failed to decode the payload of a typed key")]
    Malformed(#[source] DecodeError),
    /// Maps are nested too deeply.
    #[error("maps are nested deeper than {MAP_DEPTH_MAX}")]
    Depth,
}

impl Part {
    /// Whether the payload of a typed key's value is an amount, of the key itself or of a field.
    pub fn is_amount(payload: &Bytes) -> bool {
        matches!(Self::decode(payload).map(Self::into_leaf), Ok((_, Self::Amount(_))))
    }

    /// The number of maps that contain the part.
    pub fn depth(&self) -> usize {
        match self {
            Self::Amount(_) | Self::Element(_) | Self::Register(_) | Self::Latest(_) => 0,
            Self::Field(_, inner) => 1 + inner.depth(),
        }
    }

    /// The names of the fields that contain it, outermost first, and the innermost part.
    pub(super) fn into_leaf(mut self) -> (Vec<Bytes>, Self) {
        let mut path = Vec::new();
        while let Self::Field(name, inner) = self {
            path.push(name);
            self = *inner;
        }
        (path, self)
    }

    /// Encodes the part. Each enclosing field is byte 5 and the length-prefixed name. The leaf is byte 1 and
    /// a signed number, or a byte from 2 to 4 followed by the remaining bytes.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        self.write(&mut writer);
        writer.finish()
    }

    fn write(&self, writer: &mut Writer) {
        match self {
            Self::Amount(amount) => {
                writer.byte(AMOUNT);
                writer.signed(*amount);
            }
            Self::Element(bytes) => Self::write_bytes(writer, ELEMENT, bytes),
            Self::Register(bytes) => Self::write_bytes(writer, REGISTER, bytes),
            Self::Latest(bytes) => Self::write_bytes(writer, LATEST, bytes),
            Self::Field(name, inner) => {
                writer.byte(FIELD);
                writer.bytes(name);
                inner.write(writer);
            }
        }
    }

    fn write_bytes(writer: &mut Writer, kind: u8, bytes: &[u8]) {
        writer.byte(kind);
        writer.raw(bytes);
    }

    /// Decodes the output of [`Part::encode`], with or without an [`Origin`] prefix.
    ///
    /// # Errors
    ///
    /// [`PartError`] for any other input.
    pub fn decode(input: &Bytes) -> Result<Self, PartError> {
        Self::read(Reader::new(&Origin::split_payload(input).1), 0)
    }

    fn read(mut reader: Reader, depth: usize) -> Result<Self, PartError> {
        match reader.byte("part").map_err(PartError::Malformed)? {
            AMOUNT => {
                let amount = reader.signed("amount").map_err(PartError::Malformed)?;
                reader.finish().map_err(PartError::Malformed)?;
                Ok(Self::Amount(amount))
            }
            ELEMENT => Ok(Self::Element(reader.rest())),
            REGISTER => Ok(Self::Register(reader.rest())),
            LATEST => Ok(Self::Latest(reader.rest())),
            FIELD if depth == MAP_DEPTH_MAX => Err(PartError::Depth),
            FIELD => {
                let name = reader.bytes("field").map_err(PartError::Malformed)?;
                let inner = Self::read(reader, depth + 1)?;
                Ok(Self::Field(name, Box::new(inner)))
            }
            _ => Err(PartError::Malformed(DecodeError::Number("kind of part"))),
        }
    }
}
