//! Random protobuf messages built from descriptors. They are mostly valid, to get past validation, and
//! contain boundary numbers and mutated server tokens with recomputed checksums.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use quorate_types::rng::SeededRng;

use super::{mutated, pick};

const DEPTH_MAX: usize = 5;
const NUMBERS: [u64; 10] =
    [1, 1, 2, 3, 5000, 5000, u32::MAX as u64, i64::MAX as u64, 1 << 63, u64::MAX];
const KEYS: [&str; 4] = ["own/", "own/a", "own/b", "own/c"];
/// Fields that hold opaque tokens issued by a node.
const TOKEN_FIELDS: [&str; 3] = ["session_token", "page_token", "context"];

/// A generator of random messages.
pub struct MessageGenerator {
    pub rng: SeededRng,
    keyspaces: &'static [&'static str],
    /// The latest token of each kind that a node issued.
    tokens: BTreeMap<&'static str, Bytes>,
}

impl MessageGenerator {
    pub fn new(seed: u64, keyspaces: &'static [&'static str]) -> MessageGenerator {
        MessageGenerator { rng: SeededRng::new(seed), keyspaces, tokens: BTreeMap::new() }
    }

    /// Records the tokens in a response.
    pub fn record_tokens(&mut self, response: &DynamicMessage) {
        for (field, value) in response.fields() {
            let kind = TOKEN_FIELDS.into_iter().find(|kind| field.name().ends_with(kind));
            match (value, kind) {
                (Value::Message(inner), _) => self.record_tokens(inner),
                (Value::Bytes(token), Some(kind)) => drop(self.tokens.insert(kind, token.clone())),
                _ => {}
            }
        }
    }

    /// The token kinds that no response has contained.
    pub fn missing_tokens(&self) -> Vec<&'static str> {
        let is_missing = |kind: &&str| !self.tokens.contains_key(kind);
        TOKEN_FIELDS.into_iter().filter(is_missing).collect()
    }

    pub fn message(&mut self, kind: &MessageDescriptor, depth: usize) -> DynamicMessage {
        let mut message = DynamicMessage::new(kind.clone());
        let choice = self.rng.next_u64() as usize;
        for field in kind.fields().filter(|field| !field.is_map()) {
            let oneof = field.containing_oneof().filter(|oneof| oneof.fields().len() > 1);
            let is_set = match (oneof, field.name(), field.kind()) {
                (Some(oneof), ..) => {
                    oneof.fields().nth(choice % oneof.fields().len()).as_ref() == Some(&field)
                }
                (_, "keyspace" | "key" | "level", _) => self.rng.percent(97),
                (_, _, Kind::Message(_)) => self.rng.percent(60),
                _ => self.rng.percent(20),
            };
            if !is_set || depth > DEPTH_MAX {
                continue;
            }
            let value = if field.is_list() {
                let count = *pick(&mut self.rng, &[1, 1, 1, 2, 4]);
                Value::List((0..count).map(|_| self.value(&field, depth)).collect())
            } else {
                self.value(&field, depth)
            };
            message.set_field(&field, value);
        }
        message
    }

    fn value(&mut self, field: &FieldDescriptor, depth: usize) -> Value {
        let rng = &mut self.rng;
        let number = *pick(rng, &NUMBERS);
        match field.kind() {
            Kind::Message(kind) => Value::Message(self.message(&kind, depth + 1)),
            Kind::Enum(kind) => Value::EnumNumber(rng.below(kind.values().len() as u64 + 1) as i32),
            Kind::Bool => Value::Bool(true),
            Kind::Uint64 | Kind::Fixed64 => Value::U64(number),
            Kind::Uint32 | Kind::Fixed32 => Value::U32(number as u32),
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(number as i64),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(number as i32),
            Kind::Double => Value::F64(f64::from_bits(number)),
            Kind::Float => Value::F32(f32::from_bits(number as u32)),
            Kind::String if field.name() == "keyspace" => {
                Value::String((*pick(rng, self.keyspaces)).to_owned())
            }
            Kind::String => Value::String(
                String::from_utf8_lossy(&mutated(rng, b"r2-00c0ffee00000001-42")).into(),
            ),
            Kind::Bytes => Value::Bytes(self.bytes(field.name())),
        }
    }

    fn bytes(&mut self, field: &str) -> Bytes {
        let rng = &mut self.rng;
        let key = pick(rng, &KEYS).as_bytes();
        let sum = |bytes: &[u8]| crc32fast::hash(bytes).to_be_bytes();
        match self.tokens.get(field) {
            None if rng.percent(90) => key.into(),
            None => mutated(rng, key).into(),
            Some(token) if rng.percent(30) => token.clone(),
            // Layout: version, length, checksum, key binding, dots.
            Some(token) if field == "context" => {
                let body = mutated(rng, &token[6..]);
                [&[token[0], (body.len() + 4) as u8][..], &sum(&body), &body].concat().into()
            }
            // Layout: version, kind, cluster, body, checksum.
            Some(token) => {
                let content = [&token[..10], &mutated(rng, &token[10..token.len() - 4])].concat();
                [&content[..], &sum(&content)].concat().into()
            }
        }
    }
}
