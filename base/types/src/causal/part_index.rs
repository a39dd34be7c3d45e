//! The live parts of a typed key, sorted so that a write finds a field or an element by binary
//! search.

use bytes::Bytes;

use super::Dot;
use super::part::Part;
use super::record::{KeyState, Value};

/// One live part.
pub(super) struct LivePart<'a> {
    pub(super) dot: Dot,
    pub(super) value: &'a Value,
    /// The names of the fields that contain it, outermost first.
    path: Vec<Bytes>,
    /// Never a field.
    pub(super) leaf: Part,
}

/// Live parts sorted by path, then by leaf. Payloads that do not decode are left out: no write of
/// a part touches them.
#[derive(Default)]
pub(super) struct PartIndex<'a>(Vec<LivePart<'a>>);

impl<'a> PartIndex<'a> {
    pub(super) fn from_state(view: &'a KeyState) -> Self {
        let parts = view.live().filter_map(|(dot, value)| {
            let (path, leaf) = Part::decode(&value.payload).ok()?.into_leaf();
            Some(LivePart { dot: *dot, value, path, leaf })
        });
        let mut parts: Vec<_> = parts.collect();
        parts.sort_by(|a, b| (&a.path, &a.leaf).cmp(&(&b.path, &b.leaf)));
        Self(parts)
    }

    /// The parts of the field at `path` and of all fields nested in it. An empty path gives all.
    pub(super) fn under(&self, path: &[Bytes]) -> &[LivePart<'a>] {
        let from = &self.0[self.0.partition_point(|part| part.path[..] < *path)..];
        &from[..from.partition_point(|part| part.path.starts_with(path))]
    }

    /// The parts of the field at `path`, without those of nested fields.
    pub(super) fn at(&self, path: &[Bytes]) -> &[LivePart<'a>] {
        let under = self.under(path);
        &under[..under.partition_point(|part| part.path.len() == path.len())]
    }

    /// The parts at `path` that equal `leaf`.
    pub(super) fn equal_to(&self, path: &[Bytes], leaf: &Part) -> &[LivePart<'a>] {
        let at = self.at(path);
        let from = &at[at.partition_point(|part| part.leaf < *leaf)..];
        &from[..from.partition_point(|part| part.leaf == *leaf)]
    }
}
