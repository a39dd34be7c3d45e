//! What the application did to each key in one run, in bounded memory. Values are kept as hashes and short previews.

mod accesses;
mod attempts;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::secrets::Secrets;
use quorate_types::{Level, stable_hash};

use super::call::{Api, Call, Reply, Source, WriteId};
use super::injectors::Route;

/// Maximum number of events. Later requests are only counted.
pub(super) const EVENTS_MAX: usize = 100_000;
/// Maximum bytes of distinct keys.
pub(super) const KEYS_MAX_BYTES: usize = 16 << 20;
/// Maximum bytes of the written values and their keys, which are kept to mask those that turn out to be secrets.
const WRITTEN_MAX_BYTES: usize = 32 << 20;
/// Maximum number of keys of one request, and of values of one key, that are recorded.
const ITEMS_MAX: usize = 100;
const PREVIEW_MAX_BYTES: usize = 48;
/// Maximum number of values of one event that have a preview.
const PREVIEWS_MAX: usize = 4;

/// A key and its keyspace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key {
    pub(super) keyspace: String,
    pub(super) name: Bytes,
}

impl Key {
    /// Copies the name, because a slice would keep a whole message in memory.
    pub(super) fn new(keyspace: &str, name: &[u8]) -> Self {
        Self { keyspace: keyspace.to_owned(), name: Bytes::copy_from_slice(name) }
    }

    pub(super) fn is_prefix_of(&self, other: &Self) -> bool {
        self.keyspace == other.keyspace && other.name.starts_with(&self.name)
    }

    /// The name up to its first `/` or `:`.
    pub(super) fn prefix(&self) -> &[u8] {
        let end = self.name.iter().position(|byte| b"/:".contains(byte));
        &self.name[..end.map_or(self.name.len(), |at| at + 1)]
    }
}

/// A stored value.
#[derive(Clone, Debug)]
pub(super) struct Value {
    pub(super) hash: u64,
    pub(super) preview: Box<[u8]>,
    pub(super) is_truncated: bool,
}

impl Value {
    pub(super) fn new(bytes: &[u8]) -> Self {
        let preview = bytes[..bytes.len().min(PREVIEW_MAX_BYTES)].into();
        Self { hash: stable_hash(bytes), preview, is_truncated: bytes.len() > PREVIEW_MAX_BYTES }
    }
}

/// What a request does to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Get,
    Put,
    Delete,
    /// A change of a counter, set or map. Its value is the result.
    Update,
    /// Deletes the keys that have this key as a prefix.
    DeletePrefix,
    /// Any other request. The key is its prefix, if it has one, and the value sums up its response.
    Other,
}

/// What keeps a write from replacing a value that its client has not seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Guard {
    None,
    Context,
    Condition,
}

/// One key of a request.
#[derive(Clone, Debug)]
pub(super) struct Access {
    pub(super) key: Bytes,
    pub(super) action: Action,
    pub(super) guard: Guard,
    /// What was written or read.
    pub(super) values: Vec<Value>,
    /// The number of siblings that a read did not return.
    pub(super) hidden_values: u32,
    /// The shortest time that a written value may last; `None` if it does not expire.
    pub(super) lifetime: Option<Duration>,
    /// For a row of a scan, the length of the scan's prefix.
    pub(super) scanned_bytes: Option<usize>,
}

/// How a request ended at the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    ConditionFailed,
    /// It had no effect, for this reason.
    Refused(String),
    /// It may have had an effect.
    Unknown(String),
}

/// An access, with the circumstances of its request. Times count from the start of the run.
#[derive(Clone, Debug)]
pub(super) struct Event {
    pub(super) access: Access,
    pub(super) api: Api,
    /// What its API calls the request.
    pub(super) name: &'static str,
    /// `None` for the lab's final reads.
    pub(super) source: Option<Source>,
    pub(super) write_id: Option<WriteId>,
    pub(super) node: usize,
    pub(super) begin: Duration,
    pub(super) end: Duration,
    /// The requested level or ladder; `None` for the default of the keyspace.
    pub(super) level: Option<String>,
    pub(super) served_level: Option<Level>,
    /// Whether a lower rung of the ladder served it.
    pub(super) fell_back: bool,
    /// 0 if no log has ordered it.
    pub(super) revision: u64,
    pub(super) outcome: Outcome,
    /// Whether the client received the node's response.
    pub(super) is_delivered: bool,
    pub(super) fault: Option<&'static str>,
    /// The sender's lock, if its next holder has written while the request was delayed.
    pub(super) lost_lock: Option<Key>,
    /// Whether it is the first event of its request.
    pub(super) is_first: bool,
}

/// A call that has ended.
pub(super) struct Exchange<'a> {
    pub(super) call: &'a Call,
    pub(super) reply: &'a Reply,
    pub(super) route: &'a Route,
    pub(super) begin: Duration,
    pub(super) end: Duration,
    pub(super) is_delivered: bool,
}

/// The history of one run.
#[derive(Default)]
pub(super) struct History {
    /// The events of each key, in the order in which they ended.
    pub(super) keys: BTreeMap<Key, Vec<Event>>,
    /// The number of requests.
    pub(super) calls: usize,
    /// The number of requests that a fault has affected.
    pub(super) faulted_calls: usize,
    /// The number of requests that did not fit.
    pub(super) unrecorded_calls: usize,
    sources: HashMap<Source, SourceRecord>,
    /// The clients in the order of their first requests. Computed after the run, when all client IDs are known.
    client_numbers: OnceLock<HashMap<Client, usize>>,
    events: usize,
    key_bytes: usize,
    /// The level of requests that name none, in each keyspace that has served one.
    pub(super) default_levels: HashMap<String, Level>,
    /// All marks that each keyspace has had.
    secrets: BTreeMap<String, Vec<Secrets>>,
    masks_all: bool,
    written: HashSet<(Key, Box<[u8]>)>,
    written_bytes: usize,
}

/// What is known about one source.
struct SourceRecord {
    calls: usize,
    /// The client ID in its writes.
    client_id: Option<u64>,
}

/// A client of the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Client {
    /// The connections whose writes had this client ID.
    Writer(u64),
    Other(Source),
}

/// Names a number as spreadsheets name their columns.
fn letters(number: usize) -> String {
    let prefix = (number / 26).checked_sub(1).map(letters).unwrap_or_default();
    format!("{prefix}{}", char::from(b'A' + (number % 26) as u8))
}

impl History {
    /// The client that made a request; `None` for the lab.
    pub(super) fn client_of(&self, event: &Event) -> Option<Client> {
        let source = event.source?;
        Some(
            self.sources
                .get(&source)
                .and_then(|it| it.client_id)
                .map_or(Client::Other(source), Client::Writer),
        )
    }

    /// The name of a request's client in all reports of the run: `A` to `Z`, then `AA` and so on, or `lab`.
    pub(super) fn client_name(&self, event: &Event) -> String {
        let numbers = self.client_numbers.get_or_init(|| {
            let mut events = Vec::from_iter(self.keys.values().flatten());
            events.sort_by_key(|event| event.begin);
            let mut numbers = HashMap::new();
            for client in events.into_iter().filter_map(|event| self.client_of(event)) {
                let next = numbers.len();
                numbers.entry(client).or_insert(next);
            }
            numbers
        });
        let number = self.client_of(event).and_then(|client| numbers.get(&client));
        number.map_or("lab".to_owned(), |number| letters(*number))
    }

    /// Whether a request was the only one on its connection, as those of a shell script are.
    pub(super) fn is_one_shot(&self, event: &Event) -> bool {
        event.source.and_then(|source| self.sources.get(&source)).is_some_and(|it| it.calls == 1)
    }

    pub(super) fn record(&mut self, exchange: &Exchange<'_>) {
        let Exchange { call, reply, route, .. } = exchange;
        self.calls += 1;
        self.keep_written_values(call);
        self.faulted_calls += usize::from(route.fault.is_some());
        if self.events >= EVENTS_MAX || self.key_bytes >= KEYS_MAX_BYTES {
            self.unrecorded_calls += 1;
            return;
        }
        let (outcome, response) = match reply {
            Reply::Served(response, _) if reply.has_succeeded() => {
                (Outcome::Done, Some(&**response))
            }
            Reply::Served(response, _) => (Outcome::ConditionFailed, Some(&**response)),
            Reply::Unavailable { reason, may_apply: true } if call.writes_keys() => {
                (Outcome::Unknown(reason.clone()), None)
            }
            Reply::Unavailable { reason, .. } => (Outcome::Refused(reason.clone()), None),
            Reply::Other => return,
        };
        let source =
            self.sources.entry(call.source).or_insert(SourceRecord { calls: 0, client_id: None });
        source.calls += 1;
        source.client_id = source.client_id.or(call.write_id.map(|(client, _)| client));
        let receipt = response.and_then(|it| it.receipt());
        if let (None, Some(level)) = (&call.ladder, reply.level()) {
            self.default_levels.insert(call.keyspace().to_owned(), level);
        }
        let level = call.level_name();
        let accesses =
            accesses::of(call, response, |prefix| self.written_keys(call.keyspace(), prefix));
        for (index, access) in accesses.into_iter().enumerate() {
            // A transaction whose condition fails runs its other operations.
            let is_applied = access.guard != Guard::Condition || access.action == Action::Get;
            let event = Event {
                api: call.api,
                name: call.name,
                source: Some(call.source),
                write_id: call.write_id,
                node: route.node,
                begin: exchange.begin,
                end: exchange.end,
                level: level.clone(),
                served_level: reply.level(),
                fell_back: reply.has_fallen_back(),
                revision: receipt.map_or(0, |it| it.revision),
                outcome: if is_applied && response.is_some() {
                    Outcome::Done
                } else {
                    outcome.clone()
                },
                is_delivered: exchange.is_delivered,
                fault: route.fault,
                lost_lock: route.lost_lock.clone(),
                is_first: index == 0,
                access,
            };
            if let Some(event) = self.merge_attempts(call.keyspace(), event) {
                self.add(call.keyspace(), event);
            }
        }
    }

    /// Adds an event, whatever the limits.
    pub(super) fn add(&mut self, keyspace: &str, mut event: Event) {
        for value in event.access.values.iter_mut().skip(PREVIEWS_MAX) {
            (value.preview, value.is_truncated) = (Box::default(), true);
        }
        let key = Key::new(keyspace, &std::mem::take(&mut event.access.key));
        let key_bytes = keyspace.len() + key.name.len();
        let events = self.keys.entry(key).or_default();
        self.key_bytes += if events.is_empty() { key_bytes } else { 0 };
        self.events += 1 + event.access.values.len() / PREVIEWS_MAX;
        events.push(event);
    }

    /// All events but the rows of scans, in the order in which their requests began.
    pub(super) fn requests(&self) -> Vec<(&Key, &Event)> {
        let all = self.keys.iter().flat_map(|(key, events)| events.iter().map(move |it| (key, it)));
        let mut requests = Vec::from_iter(
            all.filter(|(_, it)| it.source.is_some() && it.access.scanned_bytes.is_none()),
        );
        requests.sort_by_key(|(_, event)| (event.begin, !event.is_first));
        requests
    }

    fn keep_written_values(&mut self, call: &Call) {
        for (key, value) in call.written_values() {
            if self.written_bytes <= WRITTEN_MAX_BYTES
                && self.written.insert((Key::new(call.keyspace(), key), value.into()))
            {
                self.written_bytes += size_of::<(Key, Box<[u8]>)>() + key.len() + value.len();
            }
        }
    }

    /// The secrets that the command has written, or `None` if some may be missing.
    pub(super) fn secret_values(&self) -> Option<Vec<&[u8]>> {
        let is_complete =
            !self.masks_all && (self.written_bytes <= WRITTEN_MAX_BYTES || self.secrets.is_empty());
        let secret = self.written.iter().filter(|(key, _)| self.is_secret(key));
        is_complete.then(|| secret.map(|(_, value)| &value[..]).collect())
    }

    /// The first keys with a prefix that have had a put.
    fn written_keys(&self, keyspace: &str, prefix: &Bytes) -> BTreeSet<Bytes> {
        let keys = self.keys.range(Key { keyspace: keyspace.to_owned(), name: prefix.clone() }..);
        let keys = keys
            .take(ITEMS_MAX)
            .take_while(|(key, _)| key.keyspace == keyspace && key.name.starts_with(prefix));
        let has_put = |events: &[Event]| {
            events.iter().take(ITEMS_MAX).any(|it| it.access.action == Action::Put)
        };
        keys.filter(|(_, events)| has_put(events)).map(|(key, _)| key.name.clone()).collect()
    }

    pub(super) fn add_secrets(&mut self, keyspace: String, secrets: Secrets) {
        let known = self.secrets.entry(keyspace).or_default();
        if !known.contains(&secrets) {
            known.push(secrets);
        }
    }

    pub(super) fn mask_all(&mut self) {
        self.masks_all = true;
    }

    /// Whether a report must not show a key's values.
    pub(super) fn is_secret(&self, key: &Key) -> bool {
        self.masks_all
            || self.secrets.get(&key.keyspace).into_iter().flatten().any(|it| it.covers(&key.name))
    }
}
