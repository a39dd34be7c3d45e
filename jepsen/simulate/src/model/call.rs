//! What the clients of the model workload asked for and received. Times are true times, in microseconds since the
//! epoch, so that they can be compared with revisions and expiries.

use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_proto::v1::{self, typed_value::Value};
use quorate_types::RequestId;

/// Identifies a value, an element or an increment of one key. Increments count down from -1.
pub(super) type Id = i64;

/// The end of a call whose outcome is unknown.
pub(super) const NEVER: u64 = u64::MAX / 2;
/// The number of different index terms.
pub(super) const TERMS: i64 = 3;
/// The number of increments that fit in a counter.
pub(super) const INCREMENTS_MAX: i64 = 31;

/// The bytes of a value or an element: its ID, its index term, and padding.
pub(super) fn value_of(id: Id) -> Bytes {
    format!("{id} {} {}", id % TERMS, ".".repeat((id * 37 % 90) as usize)).into()
}

/// Each increment has a digit of its own in base 4, so the sum shows how often each was applied.
pub(super) fn amount_of(id: Id) -> i64 {
    1 << (2 * (-id - 1))
}

/// A value, element or increment in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) id: Id,
    /// 0: never, or a part of a counter, set or map. `NEVER`: not reported.
    pub(super) expires_at: u64,
}

impl Part {
    /// Bytes that no client wrote get an ID that no write has.
    fn decode(value: &Bytes, expires_at: u64) -> Part {
        let id = crate::request::decode_value(value);
        Part { id: if id > 0 && value_of(id) == value { id } else { 0 }, expires_at }
    }

    pub(super) fn of(entry: &v1::KeyValue) -> Part {
        Part::decode(&entry.value, entry.expires_at)
    }

    pub(super) fn of_sum(sum: i64) -> Vec<Part> {
        let count = |id| (sum / amount_of(id) % 4) as usize;
        let ids = (-INCREMENTS_MAX..0).flat_map(|id| std::iter::repeat_n(id, count(id)));
        ids.map(|id| Part { id, expires_at: 0 }).collect()
    }

    /// The parts of a get's response or a watch event. Plain values are in the order shown.
    pub(super) fn all(
        entry: Option<&v1::KeyValue>,
        siblings: &[v1::KeyValue],
        typed: Option<&v1::TypedValue>,
    ) -> Vec<Part> {
        let decode = |value| Part::decode(value, 0);
        let of_field = |field: &v1::typed_value::Field| {
            let values = field.values.iter().chain(&field.elements).map(|it| Part::decode(it, 0));
            Vec::from_iter(values.chain(Part::of_sum(field.counter.unwrap_or(0))))
        };
        let mut parts = match typed.and_then(|it| it.value.as_ref()) {
            Some(Value::Counter(sum)) => Part::of_sum(*sum),
            Some(Value::Set(set)) => set.elements.iter().map(decode).collect(),
            Some(Value::Map(map)) => map.fields.iter().flat_map(of_field).collect(),
            None => {
                let entry = entry.filter(|it| !it.value.is_empty());
                return entry.into_iter().chain(siblings).map(Part::of).collect();
            }
        };
        parts.sort_by_key(|part| part.id);
        parts
    }
}

/// The parts that a write is meant to replace, if it sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Replaces {
    #[default]
    Nothing,
    All,
    /// The values of a map's register.
    Register,
    Element(Id),
    /// What a get returned, or the part of it that a removal names, and when.
    Context(Vec<Id>, u64),
}

/// The change of one key.
#[derive(Clone, Debug, Default)]
pub(super) struct Write {
    pub(super) key: String,
    pub(super) adds: Option<Id>,
    pub(super) replaces: Replaces,
    /// The TTL in microseconds, with the keyspace's default applied. 0: none.
    pub(super) ttl_us: u64,
    /// The absolute expiry that the request has instead of relying on its TTL.
    pub(super) expires_at: Option<u64>,
    pub(super) lease: u64,
    pub(super) keeps_ttl: bool,
    pub(super) is_touch: bool,
    /// Whether it takes the expiry of the values in its context. `expires_at` is then the one that was read.
    pub(super) is_merge: bool,
    /// Whether it belongs to the delete of a prefix, which affects only the keys that it finds.
    pub(super) is_by_prefix: bool,
}

/// What a response showed of a key or, for `Count`, of a prefix.
#[derive(Clone, Debug)]
pub(super) enum View {
    All(Vec<Part>),
    /// The first of several siblings, and the number of others if the response has it.
    First(Part, Option<u32>),
    /// Whether the key exists or, with a term, has a value with that term.
    Exists(Option<i64>, bool),
    /// The number of keys.
    Count(RangeInclusive<u64>),
    /// The revisions of the newest versions, and how many were requested.
    History(Vec<u64>, usize),
}

/// The committed state that a read must equal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ReadPoint {
    /// It may include uncommitted writes.
    #[default]
    Uncommitted,
    AtLeast(u64),
    Exactly(u64),
}

/// The condition of a compare-and-set or a transaction.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expect {
    Value(Id),
    Revision(u64),
    Absent,
    Present,
}

/// The level in a receipt, as far as guarantees distinguish it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Served {
    Linearizable,
    /// `eventual:quorum` or `eventual:all`, by a majority of the primaries.
    Majority,
    /// Any other eventual level, by primaries.
    Primary,
    #[default]
    Other,
}

/// A request that took effect or may have, with all its attempts. Each operation of a batch is a call.
#[derive(Clone, Debug, Default)]
pub(super) struct Call {
    /// The operation, level, node and receipt, for reports.
    pub(super) text: String,
    /// Identifies its request. The operations of a batch are separate calls with the same ID.
    pub(super) request: RequestId,
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) session: Option<u64>,
    pub(super) served: Served,
    pub(super) fallback: String,
    pub(super) is_fenced: bool,
    /// Whether `linearizable` was its only level, so that the log applied it at most once.
    pub(super) is_logged: bool,
    pub(super) is_retried: bool,
    /// Since when the cluster had been without faults.
    pub(super) healthy_since: Option<u64>,
    /// Since when its keyspace had had the same leaders. A new leader times leases from their last checkpoint.
    pub(super) leaders_since: u64,
    /// When `await` confirmed its writes.
    pub(super) awaited: Option<u64>,
    /// Whether all replicas had converged before it began.
    pub(super) is_final: bool,
    /// The revision at which the log applied a linearizable write. 0: unknown.
    pub(super) revision: u64,
    pub(super) compares: Vec<(String, Expect)>,
    /// Whether `writes` are those for compares that fail.
    pub(super) is_otherwise: bool,
    pub(super) writes: Vec<Write>,
    /// How many keys a delete or a touch reported.
    pub(super) found: Option<u64>,
    /// Whether a delete reported that its key did not exist, and no token, retry or old catalog explains that.
    pub(super) denies_key: bool,
    pub(super) reads: Vec<(String, View)>,
    pub(super) read_point: ReadPoint,
}

impl Call {
    pub(super) fn is_acknowledged(&self) -> bool {
        self.end != NEVER
    }

    /// Whether the committed state alone determines its effect. A context may cover writes that no read showed.
    pub(super) fn is_exact(&self) -> bool {
        self.is_logged && !self.writes.iter().any(|it| matches!(it.replaces, Replaces::Context(..)))
    }

    /// The attempts of an eventual write may leave copies until the nodes have reconciled them.
    pub(super) fn may_have_copies(&self) -> bool {
        self.is_retried && !self.is_logged
    }

    pub(super) fn precedes(&self, later: &Call) -> bool {
        self.end < later.start
    }

    /// Whether guarantee 1, a session or `await` promises that `later` sees this call's writes.
    pub(super) fn is_seen_by(&self, later: &Call) -> bool {
        use Served::{Linearizable, Majority, Other};
        let overlaps = match (self.served, later.served) {
            (Linearizable, Linearizable) => true,
            (Majority, Majority) => true,
            (Majority, Linearizable) => later.is_fenced || self.fallback.is_empty(),
            (Linearizable, Majority) => later.fallback.is_empty(),
            _ => false,
        };
        let is_awaited = self.awaited.is_some_and(|at| at < later.start) && later.served != Other;
        let shares_session = self.session.is_some() && self.session == later.session;
        self.precedes(later) && (overlaps || is_awaited || shares_session || later.is_final)
    }

    /// One line for a report, with only the reads and writes of keys that start with `prefix`.
    pub(super) fn describe(&self, prefix: &str) -> Option<String> {
        let writes = self.writes.iter().filter(|it| it.key.starts_with(prefix));
        let reads = self.reads.iter().filter(|(key, _)| key.starts_with(prefix));
        let writes =
            writes.map(|it| format!("{} adds {:?} over {:?}", it.key, it.adds, it.replaces));
        let parts = Vec::from_iter(writes.chain(reads.map(|(key, it)| format!("{key} {it:?}"))));
        let time = |at: u64| match at {
            NEVER => "?".to_owned(),
            _ => (at - crate::node::EPOCH.0).to_string(),
        };
        let Call { text, start, end, compares, .. } = self;
        let is_relevant = !parts.is_empty() || compares.iter().any(|it| it.0.starts_with(prefix));
        is_relevant
            .then(|| format!("{}..{} {text}: {}", time(*start), time(*end), parts.join(", ")))
    }
}
