//! The part of a session token that tells which keys the session's dots were seen for.
//!
//! The context of a read covers all writes that its replica had, also those of other keys. Later reads may wait
//! for these dots, but a write must not list them as replaced: the session has never seen their values. A write
//! therefore replaces the session's own writes and the context of its own key. Dots that are not attributed here
//! may belong to any key, so the write first reads a replica that has them.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use quorate_types::causal::Dots;
use quorate_types::stable_hash;

/// Most keys whose contexts a token keeps for one range.
pub(super) const RANGE_KEYS_MAX: usize = 16;
/// Most keys whose contexts a token keeps. They are divided evenly among its ranges.
pub(super) const TOKEN_KEYS_MAX: usize = 64;
/// Longest encoded context of one key.
const CONTEXT_MAX_BYTES: usize = 512;
/// Enough for most contexts, with their header.
const CONTEXT_TYPICAL_BYTES: usize = 64;
/// Size of the hash and the length that precede a context.
const CONTEXT_HEADER_BYTES: usize = 10;

/// The contexts of recently used keys, oldest first. A request needs at most two of them, so they stay encoded as in
/// the token: the hash of the key, and the dots with their length.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct KeyContexts {
    count: usize,
    encoded: Vec<u8>,
}

/// The hash and the encoded dots of the first context in `encoded`.
fn first_context(mut encoded: &[u8]) -> Option<(u64, &[u8])> {
    let (hash, length) = (encoded.try_get_u64().ok()?, encoded.try_get_u16().ok()?);
    Some((hash, encoded.get(..length.into())?))
}

/// Decodes a context. A token has a checksum, so only a forged one is malformed; it counts as empty.
fn context_dots(encoded: &[u8]) -> Dots {
    Dots::from_bytes(&Bytes::copy_from_slice(encoded)).unwrap_or_default()
}

impl KeyContexts {
    /// The hash, the encoded dots and the position of each context.
    fn iter(&self) -> impl Iterator<Item = (u64, &[u8], Range<usize>)> {
        let mut end = 0;
        std::iter::from_fn(move || {
            let (start, (hash, dots)) = (end, first_context(&self.encoded[end..])?);
            end += CONTEXT_HEADER_BYTES + dots.len();
            Some((hash, dots, start..end))
        })
    }

    fn find(&self, hash: u64) -> Option<(&[u8], Range<usize>)> {
        self.iter().find_map(|(other, dots, position)| (other == hash).then_some((dots, position)))
    }

    /// Appends a context, unless it is too long. Returns whether it did.
    fn push(&mut self, hash: u64, dots: &Dots) -> bool {
        let start = self.encoded.len();
        self.encoded.reserve(CONTEXT_TYPICAL_BYTES);
        self.encoded.put_u64(hash);
        let fits = put_dots(&mut self.encoded, dots).is_some()
            && self.encoded.len() - start <= CONTEXT_HEADER_BYTES + CONTEXT_MAX_BYTES;
        if fits {
            self.count += 1;
        } else {
            self.encoded.truncate(start);
        }
        fits
    }

    /// Appends the context at `position` in `other`.
    fn copy_from(&mut self, other: &KeyContexts, position: Range<usize>) {
        self.encoded.extend_from_slice(&other.encoded[position]);
        self.count += 1;
    }

    fn remove(&mut self, position: Range<usize>) {
        self.encoded.drain(position);
        self.count -= 1;
    }

    fn oldest(&self) -> Option<(&[u8], Range<usize>)> {
        self.iter().next().map(|(_, dots, position)| (dots, position))
    }
}

/// What a session has seen of single keys of one range. All dots include those of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeenKeys {
    /// The session's own eventual writes, of any key.
    written: Dots,
    contexts: KeyContexts,
    /// The dots that the session has seen only in these two ways.
    attributed: Dots,
}

impl SeenKeys {
    /// The session has written `dots`.
    pub(super) fn written(dots: &Dots) -> SeenKeys {
        SeenKeys {
            written: dots.clone(),
            contexts: KeyContexts::default(),
            attributed: dots.clone(),
        }
    }

    /// The session has seen `key` with this context, apart from the values that its read has `hidden`.
    pub(super) fn read(key: &[u8], context: Dots, hidden: &Dots) -> SeenKeys {
        let mut keys = SeenKeys::default();
        let shown = (!hidden.is_empty()).then(|| context.without(hidden));
        if keys.contexts.push(stable_hash(key), shown.as_ref().unwrap_or(&context)) {
            keys.attributed = context;
        }
        keys
    }

    pub(super) fn is_empty(&self) -> bool {
        self.written.is_empty() && self.contexts.count == 0
    }

    /// The dots that a write of `key` replaces.
    pub(crate) fn replaced_by(&self, key: &[u8]) -> Dots {
        let mut replaced = self.written.clone();
        if let Some((context, _)) = self.contexts.find(stable_hash(key)) {
            replaced.union(&context_dots(context));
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
        self.attributed.union(&other.attributed);
        self.attributed = self.attributed.without(unattributed);
        for (hash, context, source) in other.contexts.iter() {
            let Some((known, position)) = self.contexts.find(hash) else {
                self.contexts.copy_from(&other.contexts, source);
                continue;
            };
            if known == context {
                continue;
            }
            let mut dots = context_dots(known);
            if dots.union(&context_dots(context)) {
                self.contexts.remove(position);
                if !self.contexts.push(hash, &dots) {
                    self.attributed = self.attributed.without(&dots);
                }
            }
        }
    }

    /// Removes all dots except `kept`.
    pub(super) fn retain(&mut self, kept: &Dots) {
        self.written = self.written.intersection(kept);
        self.attributed = self.attributed.intersection(kept);
        for (hash, context, _) in std::mem::take(&mut self.contexts).iter() {
            let dots = context_dots(context).intersection(kept);
            if !dots.is_empty() && !self.contexts.push(hash, &dots) {
                self.attributed = self.attributed.without(&dots);
            }
        }
    }

    /// Keeps at most `keys_max` contexts, and `intervals_max` intervals in each of the other sets. The dots that
    /// it forgets become unattributed.
    pub(super) fn limit(&mut self, keys_max: usize, intervals_max: usize) {
        while self.contexts.count > keys_max
            && let Some((oldest, position)) = self.contexts.oldest()
        {
            if !self.attributed.is_empty() {
                self.attributed = self.attributed.without(&context_dots(oldest));
            }
            self.contexts.remove(position);
        }
        if self.written.intervals() > intervals_max {
            self.attributed =
                self.attributed.without(&std::mem::take(&mut self.written).without_gaps());
        }
        if self.attributed.intervals() > intervals_max {
            self.attributed = Dots::new();
        }
    }

    /// Returns `None` if a part is too long.
    pub(super) fn encode(&self, body: &mut Vec<u8>) -> Option<()> {
        put_dots(body, &self.written)?;
        put_dots(body, &self.attributed)?;
        body.put_u8(u8::try_from(self.contexts.count).ok()?);
        body.put_slice(&self.contexts.encoded);
        Some(())
    }

    /// Returns `None` if `body` is malformed.
    pub(super) fn decode(body: &mut Bytes) -> Option<SeenKeys> {
        let (written, attributed) = (get_dots(body)?, get_dots(body)?);
        let count = usize::from(body.try_get_u8().ok()?);
        if count > RANGE_KEYS_MAX {
            return None;
        }
        let mut bytes = 0;
        for _ in 0..count {
            let (_, dots) =
                first_context(&body[bytes..]).filter(|it| it.1.len() <= CONTEXT_MAX_BYTES)?;
            bytes += CONTEXT_HEADER_BYTES + dots.len();
        }
        let contexts = KeyContexts { count, encoded: body[..bytes].to_vec() };
        body.advance(bytes);
        Some(SeenKeys { written, contexts, attributed })
    }
}

/// Writes dots with their length. Returns `None` if they exceed 64 KiB.
pub(super) fn put_dots(body: &mut Vec<u8>, dots: &Dots) -> Option<()> {
    let header = body.len()..body.len() + size_of::<u16>();
    body.put_u16(0);
    if !dots.is_empty() {
        dots.append_to(body);
    }
    let length = u16::try_from(body.len() - header.end).ok()?;
    body[header].copy_from_slice(&length.to_be_bytes());
    Some(())
}

/// The inverse of [`put_dots`].
pub(super) fn get_dots(body: &mut Bytes) -> Option<Dots> {
    let length = usize::from(body.try_get_u16().ok()?);
    if length == 0 {
        return Some(Dots::new());
    }
    Dots::from_bytes(&(length <= body.remaining()).then(|| body.split_to(length))?).ok()
}
