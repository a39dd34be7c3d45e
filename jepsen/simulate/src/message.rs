//! Renders messages between nodes as text: log entries with their writes, replicated values, and responses.
//!
//! `trace` and `summary` choose which messages to show.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::internal as wire;
use quorate_proto::internal::append_response::Kind;
use quorate_proto::internal::command::Operation;
use quorate_proto::internal::envelope::Body;
use quorate_proto::internal::eventual_request::Request as Asks;
use quorate_proto::internal::eventual_response::Response as Answers;
use quorate_proto::v1::{pipeline_request, pipeline_response};
use quorate_types::causal::{Actor, Delta, Dot, Dots, KeyState};

/// The first byte of a log payload identifies its type, as in `quorate-raft`.
const PAYLOAD_BLANK: u8 = 0;
pub(crate) const PAYLOAD_COMMAND: u8 = 1;
/// Length of the keyspace ID that precedes the user key in an encoded key.
const KEYSPACE_BYTES: usize = 4;
/// Maximum number of keys listed for a message with many keys.
const KEYS_LISTED_MAX: usize = 3;
/// Longer keys and values are truncated.
const TEXT_MAX_BYTES: usize = 120;

/// Readable names for the numeric IDs in messages.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    /// Node IDs, by disk ID.
    pub(crate) disks: BTreeMap<u64, u64>,
    /// Keyspace names, by keyspace ID.
    pub(crate) keyspaces: BTreeMap<u32, String>,
}

/// The description of a message and the keys that it concerns, formatted by [`Names::key`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Description {
    pub(crate) text: String,
    pub(crate) keys: Vec<String>,
}

/// The description of a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryDescription {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) description: Description,
}

impl Description {
    fn new(text: impl Into<String>) -> Description {
        Description { text: text.into(), keys: Vec::new() }
    }
}

/// The user key in `keyspace/key`.
fn user_key(key: &str) -> &str {
    key.split_once('/').map_or(key, |(_, key)| key)
}

/// A key or value as one short line: without padding, and with `?` for control characters.
fn short_text(value: &[u8]) -> String {
    let shown = &value[..value.len().min(TEXT_MAX_BYTES)];
    let text = String::from_utf8_lossy(shown.trim_ascii_end()).replace(char::is_control, "?");
    if value.len() > TEXT_MAX_BYTES { format!("{text} ({} bytes)", value.len()) } else { text }
}

impl Names {
    /// Formats an encoded key as `keyspace/key`.
    pub(crate) fn key(&self, encoded: &[u8]) -> String {
        let Some((keyspace, key)) = encoded.split_first_chunk::<KEYSPACE_BYTES>() else {
            return short_text(encoded);
        };
        let keyspace = u32::from_be_bytes(*keyspace);
        let name = self.keyspaces.get(&keyspace);
        let name = name.cloned().unwrap_or_else(|| keyspace.to_string());
        format!("{name}/{}", short_text(key))
    }

    /// Formats a dot as its node, incarnation and counter.
    fn dot(&self, dot: Dot) -> String {
        let actor = dot.actor;
        if actor == Actor::LOG {
            return "log entry".to_owned();
        }
        match self.disks.get(&actor.disk) {
            Some(node) => format!("n{node}.{}:{}", actor.start, dot.counter),
            None => dot.to_string(),
        }
    }

    fn dots(&self, dots: &Dots) -> String {
        let labels = dots.actors().flat_map(|(actor, counters)| {
            counters.ranges().map(move |(first, last)| {
                let name = self.dot(Dot::new(actor, first));
                if last > first {
                    return format!("{name}-{last}");
                }
                name
            })
        });
        labels.collect::<Vec<_>>().join(" ")
    }

    fn delta(&self, bytes: &Bytes) -> String {
        let Ok(delta) = Delta::decode(bytes) else {
            return "(undecodable)".to_owned();
        };
        let action = match &delta.value {
            Some(value) => format!("= {}", short_text(value)),
            None => "deleted".to_owned(),
        };
        let replaced = if delta.context.is_empty() {
            String::new()
        } else {
            format!(" over {}", self.dots(&delta.context))
        };
        format!("{action} as {}{replaced}", self.dot(delta.dot))
    }

    fn deltas(&self, key: &[u8], deltas: &[Bytes]) -> Description {
        let key = self.key(key);
        let deltas: Vec<String> = deltas.iter().map(|delta| self.delta(delta)).collect();
        Description { text: format!("{} {}", user_key(&key), deltas.join("; ")), keys: vec![key] }
    }

    /// Describes a key's live values in a replica's encoded state.
    pub(crate) fn state(&self, bytes: &Bytes) -> String {
        let Ok(state) = KeyState::decode(bytes) else {
            return "(undecodable)".to_owned();
        };
        let live = state.live();
        let live: Vec<String> = live
            .map(|(dot, value)| format!("{} as {}", short_text(&value.payload), self.dot(*dot)))
            .collect();
        if live.is_empty() { "nothing".to_owned() } else { live.join(" and ") }
    }

    fn states<'a>(&self, states: impl Iterator<Item = (&'a Bytes, &'a Bytes)>) -> Description {
        let states: Vec<(String, String)> =
            states.map(|(key, state)| (self.key(key), self.state(state))).collect();
        let labels = states.iter().take(KEYS_LISTED_MAX);
        let labels = labels.map(|(key, state)| format!("{}: {state}", user_key(key)));
        let mut text = labels.collect::<Vec<_>>().join(", ");
        if states.len() > KEYS_LISTED_MAX {
            text += &format!(", and {} more keys", states.len() - KEYS_LISTED_MAX);
        }
        Description {
            text: if text.is_empty() { "no keys".to_owned() } else { text },
            keys: states.into_iter().map(|(key, _)| key).collect(),
        }
    }

    fn key_states(&self, states: &[wire::KeyState]) -> Description {
        self.states(states.iter().map(|state| (&state.key, &state.state)))
    }

    fn write(&self, action: &str, write: &wire::Write, value: bool) -> Description {
        let key = self.key(&write.key);
        let value = if value { format!(" = {}", short_text(&write.value)) } else { String::new() };
        Description { text: format!("{action} {}{value}", user_key(&key)), keys: vec![key] }
    }

    /// Describes a log entry.
    pub(crate) fn entry(&self, entry: &wire::Entry) -> EntryDescription {
        EntryDescription {
            index: entry.index,
            term: entry.term,
            description: self.payload(&entry.payload),
        }
    }

    fn payload(&self, payload: &Bytes) -> Description {
        match payload.first() {
            Some(&PAYLOAD_BLANK) => Description::new("no-op"),
            Some(&PAYLOAD_COMMAND) => match wire::Command::decode(payload.slice(1..)) {
                Ok(command) => self.command(&command),
                Err(_) => Description::new("(undecodable)"),
            },
            Some(_) | None => Description::new("membership"),
        }
    }

    fn command(&self, command: &wire::Command) -> Description {
        let Some(operation) = &command.operation else {
            return Description::new("nothing");
        };
        match operation {
            Operation::Put(write) => self.write("put", write, true),
            Operation::Delete(write) => self.write("delete", write, false),
            Operation::Conditional(conditional) => {
                let write = conditional.write.clone().unwrap_or_default();
                self.write("compare-and-set", &write, !conditional.delete)
            }
            Operation::Absorb(absorb) => {
                let items = absorb.items.iter();
                let description = self.states(items.map(|item| (&item.key, &item.state)));
                Description { text: format!("absorb {}", description.text), ..description }
            }
            Operation::Tentative(tentative) => {
                let description = self.deltas(&tentative.key, &tentative.deltas);
                Description { text: format!("tentative {}", description.text), ..description }
            }
            Operation::Update(update) => {
                let description = self.deltas(&update.key, &update.deltas);
                Description { text: format!("update {}", description.text), ..description }
            }
            Operation::Ceiling(_) => Description::new("revision ceiling"),
            Operation::CollectBelow(_) => Description::new("collect old versions"),
            Operation::CloseRequest(_) => Description::new("close request ID"),
            other => Description::new(first_word(&format!("{other:?}")).to_lowercase()),
        }
    }

    /// Describes a message's body.
    pub(crate) fn body(&self, body: &Body) -> Description {
        match body {
            Body::Append(append) => self.append(append),
            Body::AppendResponse(response) => Description::new(describe_append_response(response)),
            Body::Vote(vote) => {
                let term = vote.vote.map_or(0, |vote| vote.term);
                let action = if vote.pre_vote { "pre-vote" } else { "vote" };
                Description::new(format!("{action} request for term {term}"))
            }
            Body::VoteResponse(response) => {
                let term = response.vote.map_or(0, |vote| vote.term);
                let action = if response.granted { "vote granted" } else { "vote denied" };
                Description::new(format!("{action}, term {term}"))
            }
            Body::Snapshot(chunk) => {
                let index = chunk.last.map_or(0, |last| last.index);
                Description::new(format!("snapshot at index {index}"))
            }
            Body::SnapshotResponse(response) if response.installed => {
                Description::new("snapshot installed")
            }
            Body::SnapshotResponse(_) => Description::new("snapshot chunk received"),
            Body::TransferLeader(transfer) => {
                Description::new(format!("transfer leadership to n{}", transfer.to))
            }
            Body::Forward(forward) => self.forward(forward),
            Body::ForwardResponse(response) => self.forward_response(response),
            Body::TransferLeaderResponse(response) => {
                Description::new(if response.accepted { "yes" } else { "no" })
            }
            Body::ReadIndex(_) => Description::new("read index request"),
            Body::ReadIndexResponse(response) => {
                let index = response.log_id.map_or(0, |log_id| log_id.index);
                if response.ok {
                    Description::new(format!("committed up to {index}"))
                } else {
                    Description::new("not the leader")
                }
            }
            Body::Failure(failure) => Description::new(format!("failed: {}", failure.problem)),
            Body::Eventual(request) => self.eventual_request(request),
            Body::EventualResponse(response) => self.eventual_response(response),
            other => Description::new(first_word(&format!("{other:?}"))),
        }
    }

    fn append(&self, append: &wire::AppendRequest) -> Description {
        let entries: Vec<EntryDescription> =
            append.entries.iter().map(|one| self.entry(one)).collect();
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            let committed = append.committed.map_or(0, |committed| committed.index);
            return Description::new(format!("committed up to {committed}"));
        };
        let texts: Vec<&str> =
            entries.iter().map(|entry| entry.description.text.as_str()).collect();
        let indexes = if first.index == last.index {
            first.index.to_string()
        } else {
            format!("{}..{}", first.index, last.index)
        };
        Description {
            text: format!("append {indexes} of term {}: {}", last.term, texts.join("; ")),
            keys: entries.into_iter().flat_map(|one| one.description.keys).collect(),
        }
    }

    fn forward(&self, forward: &wire::Forward) -> Description {
        use pipeline_request::Request;
        let request = forward.request.as_ref();
        let Some(request) = request.and_then(|request| request.request.as_ref()) else {
            return Description::new("serve nothing");
        };
        let (action, keyspace, key) = match request {
            Request::Get(get) => ("get", &get.keyspace, &get.key),
            Request::Put(put) => ("put", &put.keyspace, &put.key),
            Request::Delete(delete) => ("delete", &delete.keyspace, &delete.key),
            Request::CompareAndSet(set) => ("compare-and-set", &set.keyspace, &set.key),
            other => {
                return Description::new(format!("serve {}", first_word(&format!("{other:?}"))));
            }
        };
        let value = match request {
            Request::Put(put) => format!(" = {}", short_text(&put.value)),
            Request::CompareAndSet(set) => format!(" = {}", short_text(&set.value)),
            _ => String::new(),
        };
        let key = short_text(key);
        Description {
            text: format!("serve {action} {key}{value}"),
            keys: vec![format!("{keyspace}/{key}")],
        }
    }

    fn forward_response(&self, response: &wire::ForwardResponse) -> Description {
        use pipeline_response::Response;
        let response = response.response.as_ref();
        let response = response.and_then(|response| response.response.as_ref());
        match response {
            Some(Response::Error(error)) => Description::new(format!("refused: {}", error.message)),
            Some(Response::Get(get)) => match &get.entry {
                Some(entry) => Description::new(format!("value {}", short_text(&entry.value))),
                None => Description::new("not found"),
            },
            Some(Response::CompareAndSet(set)) if !set.succeeded => {
                Description::new("comparison failed")
            }
            Some(_) => Description::new("done"),
            None => Description::new("nothing"),
        }
    }

    fn eventual_request(&self, request: &wire::EventualRequest) -> Description {
        let Some(request) = &request.request else {
            return Description::new("nothing");
        };
        let with = |verb: &str, description: Description| Description {
            text: format!("{verb} {}", description.text),
            keys: description.keys,
        };
        match request {
            Asks::Stores(stores) => {
                let stores = stores.stores.iter();
                let stores: Vec<Description> =
                    stores.map(|store| self.deltas(&store.key, &store.deltas)).collect();
                with("store", concat(stores))
            }
            Asks::HandOver(hints) => {
                let hints = hints.items.iter();
                let hints: Vec<Description> = hints
                    .map(|hint| self.deltas(&hint.key, std::slice::from_ref(&hint.delta)))
                    .collect();
                with("hand over", concat(hints))
            }
            Asks::Fetches(shared) => {
                let keys: Vec<String> = shared.fetches.iter().map(|it| self.key(&it.key)).collect();
                let labels: Vec<&str> = keys.iter().map(|key| user_key(key)).collect();
                Description { text: format!("fetch {}", labels.join(", ")), keys }
            }
            Asks::Fetch(fetch) => {
                let key = self.key(&fetch.key);
                Description { text: format!("fetch {}", user_key(&key)), keys: vec![key] }
            }
            Asks::Chunk(_) => Description::new("request chunk"),
            Asks::NextChunk(_) => Description::new("fetch next response chunk"),
            Asks::Join(join) => with("join", self.key_states(&join.states)),
            Asks::Decide(decide) if decide.states.is_empty() => {
                with("decide", self.deltas(&decide.key, &decide.deltas))
            }
            Asks::Decide(decide) => with("decide", self.key_states(&decide.states)),
            Asks::Collect(collect) => {
                let keys: Vec<String> = collect.keys.iter().map(|key| self.key(key)).collect();
                let labels: Vec<&str> = keys.iter().map(|key| user_key(key)).collect();
                Description { text: format!("collect overlay rows of {}", labels.join(", ")), keys }
            }
            Asks::TreeRoot(_) => Description::new("compare hash tree roots"),
            Asks::TreeLeaves(_) | Asks::TreeKeys(_) => {
                Description::new("find hash tree differences")
            }
            Asks::ClockMerge(_) => Description::new("merge clock"),
            Asks::Page(_) => Description::new("fetch page"),
            Asks::RepairNow(_) => Description::new("repair now"),
            Asks::StartsAsked(_) => Description::new("query incarnations"),
            Asks::Ladder(_) => Description::new("commit the attempt of a ladder"),
            Asks::SplitStatus(_) => Description::new("query split status"),
        }
    }

    fn eventual_response(&self, response: &wire::EventualResponse) -> Description {
        let Some(response) = &response.response else {
            return Description::new("nothing");
        };
        let holder = |primary: bool| {
            if primary { "as a primary" } else { "as a stand-in" }
        };
        match response {
            Answers::Stored(stored) => {
                Description::new(format!("stored {}", holder(stored.primary)))
            }
            Answers::StoresTaken(taken) if !taken.refused.is_empty() => {
                let refused = taken.refused.iter().map(|one| one.problem.as_str());
                Description::new(format!("refused: {}", refused.collect::<Vec<_>>().join(", ")))
            }
            Answers::StoresTaken(taken) => {
                Description::new(format!("stored {}", holder(taken.primary)))
            }
            Answers::Fetched(fetched) => Description::new(self.state(&fetched.state)),
            Answers::FetchResults(shared) => {
                let fetched = shared.results.iter().filter_map(|it| it.fetched.as_ref());
                let states: Vec<String> = fetched.map(|it| self.state(&it.state)).collect();
                Description::new(states.join("; "))
            }
            Answers::Joined(response) => with_states("joined", self.key_states(&response.states)),
            Answers::Collected(collected) => {
                with_states("overlay rows", self.key_states(&collected.states))
            }
            Answers::Committed(_) => Description::new("committed"),
            Answers::Chunk(_) => Description::new("response chunk"),
            Answers::Problem(problem) => Description::new(format!("refused: {problem}")),
            Answers::TreeSums(sums) if sums.equal => Description::new("hash trees match"),
            Answers::TreeSums(_) => Description::new("hash trees differ"),
            other => Description::new(first_word(&format!("{other:?}"))),
        }
    }
}

fn with_states(verb: &str, states: Description) -> Description {
    Description { text: format!("{verb}: {}", states.text), keys: states.keys }
}

fn concat(description: Vec<Description>) -> Description {
    let texts: Vec<&str> = description.iter().map(|one| one.text.as_str()).collect();
    Description {
        text: texts.join("; "),
        keys: description.iter().flat_map(|one| one.keys.clone()).collect(),
    }
}

fn describe_append_response(response: &wire::AppendResponse) -> String {
    let index = response.log_id.map_or(0, |log_id| log_id.index);
    let term = response.vote.map_or(0, |vote| vote.term);
    match response.kind() {
        Kind::Success => "all entries appended".to_owned(),
        Kind::Partial => format!("appended up to index {index}"),
        Kind::Conflict => format!("conflict at index {index}"),
        Kind::HigherVote => format!("rejected: higher term {term}"),
    }
}

fn first_word(text: &str) -> &str {
    let end = text.find(['(', ' ', '{']).unwrap_or(text.len());
    &text[..end]
}

#[cfg(test)]
mod tests {
    use quorate_types::Author;

    use super::*;

    fn names() -> Names {
        Names { disks: [(0xabc, 2)].into(), keyspaces: [(7, "mixed".to_owned())].into() }
    }

    fn encoded(key: &str) -> Bytes {
        let mut bytes = 7_u32.to_be_bytes().to_vec();
        bytes.extend(key.as_bytes());
        bytes.into()
    }

    fn put(key: &str, value: &'static str) -> Bytes {
        let write =
            wire::Write { key: encoded(key), value: Bytes::from(value), ..wire::Write::default() };
        let command =
            wire::Command { operation: Some(Operation::Put(write)), ..wire::Command::default() };
        let mut payload = vec![PAYLOAD_COMMAND];
        payload.extend(command.encode_to_vec());
        payload.into()
    }

    #[test]
    fn large_and_binary_values_take_one_short_line() {
        let padded = format!("41{}", " ".repeat(1 << 20));
        assert_eq!(short_text(padded.as_bytes()), "41 (1048578 bytes)");
        assert_eq!(short_text(b"a\n\x1b[2Jb"), "a??[2Jb");
    }

    #[test]
    fn append_description_lists_its_entries() {
        let entry = |index, payload| wire::Entry { term: 3, index, payload };
        let blank = Bytes::from_static(&[PAYLOAD_BLANK]);
        let append = wire::AppendRequest {
            entries: vec![entry(17, blank), entry(18, put("key-2", "41"))],
            ..wire::AppendRequest::default()
        };
        let description = names().body(&Body::Append(append));
        let text = "append 17..18 of term 3: no-op; put key-2 = 41";
        assert_eq!(description.text, text);
        assert_eq!(description.keys, ["mixed/key-2"]);
    }

    #[test]
    fn store_description_shows_dot_and_context() {
        let actor = Actor { disk: 0xabc, start: 1 };
        let mut context = Dots::new();
        context.insert(Dot::new(actor, 4));
        let delta = Delta {
            dot: Dot::new(actor, 5),
            context,
            value: Some(Bytes::from_static(b"41")),
            timestamp: quorate_types::Timestamp(1),
            expiry: None,
            author: Author::NONE,
            basis: None,
            attempt: None,
        };
        let store = wire::Store {
            key: encoded("key-2"),
            deltas: vec![delta.encode()],
            holders_wanted: 2,
            ..Default::default()
        };
        let stores = wire::Stores { stores: vec![store], memory: false };
        let request =
            wire::EventualRequest { request: Some(Asks::Stores(stores)), ..Default::default() };
        let description = names().body(&Body::Eventual(Box::new(request)));
        assert_eq!(description.text, "store key-2 = 41 as n2.1:5 over n2.1:4");
        assert_eq!(description.keys, ["mixed/key-2"]);
        let state = names().state(&delta.state().encode());
        assert_eq!(state, "41 as n2.1:5");
    }
}
