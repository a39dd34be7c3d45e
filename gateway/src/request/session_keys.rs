//! The part of a session token that tells which keys the session's dots were seen for.
//!
//! The context of a read covers all writes that its replica had, also those of other keys. Later reads may wait
//! for these dots, but a write must not list them as replaced: the session has never seen their values. A write
//! therefore replaces the session's own writes and the context of its own key. Dots that are not attributed here
//! may belong to any key, so the write first reads a replica that has them.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use quorate_types::causal::Dots;
use quorate_types::stable_hash;

/// Most keys whose contexts a token keeps for one range.
pub(super) const RANGE_KEYS_MAX: usize = 16;
/// Most keys whose contexts a token keeps. They are divided evenly among its ranges.
pub(super) const TOKEN_KEYS_MAX: usize = 64;
/// Most intervals in the context of one key.
const CONTEXT_INTERVALS_MAX: usize = 32;

/// The context of one key. A request changes at most one, so copies of a token share the others and their encoding.
#[derive(Debug, PartialEq, Eq)]
struct KeyContext {
    dots: Dots,
    encoded: Bytes,
}

impl KeyContext {
    fn new(dots: Dots) -> Arc<KeyContext> {
        let encoded = encode_dots(&dots);
        Arc::new(KeyContext { dots, encoded })
    }
}

/// What a session has seen of single keys of one range. All dots include those of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeenKeys {
    /// The session's own eventual writes, of any key.
    written: Dots,
    /// The contexts of recently used keys by hash, oldest first.
    contexts: Vec<(u64, Arc<KeyContext>)>,
    /// The dots that the session has seen only in these two ways.
    attributed: Dots,
}

impl SeenKeys {
    /// The session has written `dots`.
    pub(super) fn written(dots: &Dots) -> SeenKeys {
        SeenKeys {
            written: dots.clone(),
            contexts: Vec::new(),
            attributed: dots.clone(),
        }
    }

    /// The session has seen `key` with this context.
    pub(super) fn read(key: &[u8], context: Dots) -> SeenKeys {
        SeenKeys {
            written: Dots::new(),
            contexts: vec![(stable_hash(key), KeyContext::new(context.clone()))],
            attributed: context,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.written.is_empty() && self.contexts.is_empty()
    }

    /// The dots that a write of `key` replaces.
    pub(crate) fn replaced_by(&self, key: &[u8]) -> Dots {
        let (hash, mut replaced) = (stable_hash(key), self.written.clone());
        if let Some((_, context)) = self.contexts.iter().find(|it| it.0 == hash) {
            replaced.union(&context.dots);
        }
        replaced
    }

    /// Those of the session's `dots` that it may have seen for any key.
    pub(crate) fn unattributed(&self, dots: &Dots) -> Dots {
        dots.without(&self.attributed)
    }

    /// Adds the keys of `other`. `unattributed` are the unattributed dots of both.
    pub(super) fn merge(&mut self, other: &SeenKeys, unattributed: &Dots) {
        self.written.union(&other.written);
        for (hash, context) in &other.contexts {
            match self.contexts.iter().position(|it| it.0 == *hash) {
                None => self.contexts.push((*hash, context.clone())),
                Some(at) => {
                    let mut dots = self.contexts[at].1.dots.clone();
                    if dots.union(&context.dots) {
                        self.contexts[at].1 = KeyContext::new(dots);
                        self.contexts[at..].rotate_left(1);
                    }
                }
            }
        }
        self.attributed.union(&other.attributed);
        self.attributed = self.attributed.without(unattributed);
    }

    /// Removes all dots except `kept`.
    pub(super) fn retain(&mut self, kept: &Dots) {
        self.written = self.written.intersection(kept);
        self.attributed = self.attributed.intersection(kept);
        self.contexts.retain_mut(|(_, context)| {
            *context = KeyContext::new(context.dots.intersection(kept));
            !context.dots.is_empty()
        });
    }

    /// Keeps at most `keys_max` contexts, and `intervals_max` intervals in each of the other sets. The dots that
    /// it forgets become unattributed.
    pub(super) fn limit(&mut self, keys_max: usize, intervals_max: usize) {
        let mut excess = self.contexts.len().saturating_sub(keys_max);
        self.contexts.retain(|(_, context)| {
            let is_kept = excess == 0 && context.dots.intervals() <= CONTEXT_INTERVALS_MAX;
            excess = excess.saturating_sub(1);
            if !is_kept {
                self.attributed = self.attributed.without(&context.dots);
            }
            is_kept
        });
        if self.written.intervals() > intervals_max {
            self.attributed = self
                .attributed
                .without(&std::mem::take(&mut self.written).without_gaps());
        }
        if self.attributed.intervals() > intervals_max {
            self.attributed = Dots::new();
        }
    }

    /// Returns `None` if a part is too long.
    pub(super) fn encode(&self, body: &mut Vec<u8>) -> Option<()> {
        put_dots(body, &self.written)?;
        put_dots(body, &self.attributed)?;
        body.put_u8(u8::try_from(self.contexts.len()).ok()?);
        self.contexts.iter().try_for_each(|(hash, context)| {
            body.put_u64(*hash);
            put_field(body, &context.encoded)
        })
    }

    /// Returns `None` if `body` is malformed.
    pub(super) fn decode(body: &mut Bytes) -> Option<SeenKeys> {
        let (written, attributed) = (get_dots(body)?, get_dots(body)?);
        let count = body
            .try_get_u8()
            .ok()
            .filter(|it| usize::from(*it) <= RANGE_KEYS_MAX)?;
        let mut contexts: Vec<(u64, Arc<KeyContext>)> = Vec::with_capacity(count.into());
        for _ in 0..count {
            let (hash, encoded) = (body.try_get_u64().ok()?, get_field(body)?);
            let context = match contexts.last() {
                // Keys that were read between the same two writes have the same context.
                Some((_, previous)) if previous.encoded == encoded => previous.clone(),
                Some(_) | None => {
                    let dots = decode_dots(&encoded)?;
                    Arc::new(KeyContext { dots, encoded })
                }
            };
            contexts.push((hash, context));
        }
        Some(SeenKeys {
            written,
            contexts,
            attributed,
        })
    }
}

/// Writes dots with their length. Returns `None` if they exceed 64 KiB.
pub(super) fn put_dots(body: &mut Vec<u8>, dots: &Dots) -> Option<()> {
    put_field(body, &encode_dots(dots))
}

/// The inverse of [`put_dots`].
pub(super) fn get_dots(body: &mut Bytes) -> Option<Dots> {
    decode_dots(&get_field(body)?)
}

fn encode_dots(dots: &Dots) -> Bytes {
    if dots.is_empty() {
        Bytes::new()
    } else {
        dots.to_bytes()
    }
}

fn decode_dots(encoded: &Bytes) -> Option<Dots> {
    if encoded.is_empty() {
        Some(Dots::new())
    } else {
        Dots::from_bytes(encoded).ok()
    }
}

fn put_field(body: &mut Vec<u8>, field: &[u8]) -> Option<()> {
    body.put_u16(u16::try_from(field.len()).ok()?);
    body.put_slice(field);
    Some(())
}

fn get_field(body: &mut Bytes) -> Option<Bytes> {
    let length = usize::from(body.try_get_u16().ok()?);
    (length <= body.remaining()).then(|| body.split_to(length))
}
