//! The trace of a run: one hash over all events, counters, and optionally human-readable lines.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message as _;
use quorate_cluster::transport::DeliveryEvent;
use quorate_proto::internal::{Envelope, envelope::Body};
use quorate_types::NodeId;
use tokio::time::Instant;

use crate::message::Names;
use crate::violation::Violation;

/// Maximum number of lines kept. Older lines are dropped.
const LINES_MAX: usize = 200_000;

/// The multiplier of FNV-1a, 64 bits (<http://www.isthe.com/chongo/tech/comp/fnv/>).
const PRIME: u64 = 0x0000_0100_0000_01b3;

/// The trace of one run. Clones share the same trace, which can be read while the run is in progress or after
/// it was abandoned.
#[derive(Clone, Debug)]
pub struct Trace {
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    /// Set once simulated time has begun.
    started: Option<Instant>,
    hash: u64,
    messages: u64,
    /// Whether lines are kept.
    keep_lines: bool,
    lines: VecDeque<Line>,
    names: Names,
}

/// One event of the trace.
#[derive(Clone, Debug)]
pub(crate) struct Line {
    /// Microseconds since simulated time began.
    pub(crate) micros: u64,
    pub(crate) event: TraceEvent,
}

#[derive(Clone, Debug)]
pub(crate) enum TraceEvent {
    /// A fault, a process start or stop, or a violation.
    Event(String),
    Call(CallLine),
    /// The request to a node, recorded just after its call's invocation.
    Request(String),
    /// The node's response, recorded just before its call's completion.
    Response(String),
    /// A request with its receipt or error. Unlike a call, it need not be part of a history.
    Receipt(String),
    Message(Box<MessageEvent>),
}

/// The invocation or completion of a call.
#[derive(Clone, Debug)]
pub(crate) struct CallLine {
    pub(crate) is_invocation: bool,
    pub(crate) client: u64,
    /// The key with its keyspace, formatted as by [`Names::key`].
    pub(crate) key: String,
    /// The line number in the history.
    pub(crate) number: u64,
    pub(crate) text: String,
}

/// A network event for one message.
#[derive(Clone, Debug)]
pub(crate) struct MessageEvent {
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) passage: DeliveryEvent,
    /// CRC-32 of the encoded message.
    pub(crate) digest: u32,
    pub(crate) envelope: Envelope,
}

/// Each write becomes a line that does not affect the hash. The nodes' logs use this.
impl std::io::Write for Trace {
    fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
        self.keep(|| TraceEvent::Event(String::from_utf8_lossy(text).trim().to_owned()));
        Ok(text.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Trace {
    /// Creates an empty trace. If `keep_lines` is set, it keeps readable lines.
    pub fn new(keep_lines: bool) -> Trace {
        Trace {
            state: Arc::new(Mutex::new(State {
                started: None,
                hash: 0,
                messages: 0,
                keep_lines,
                lines: VecDeque::new(),
                names: Names::default(),
            })),
        }
    }

    /// Marks the start of simulated time.
    pub(crate) fn begin(&self) {
        self.state.lock().started = Some(Instant::now());
    }

    /// Mixes the current time and `numbers` into the hash.
    pub(crate) fn mix_numbers(&self, numbers: &[u64]) {
        let mut state = self.state.lock();
        state.mix_time();
        numbers.iter().for_each(|number| state.mix(*number));
    }

    /// Mixes the current time and a text into the hash, and keeps the text as a line.
    pub(crate) fn line(&self, text: impl FnOnce() -> String) {
        let text = text();
        self.state.lock().mix_text(&text);
        self.keep(|| TraceEvent::Event(text));
    }

    /// Mixes the current time and a call into the hash, and keeps the call as a line.
    pub(crate) fn call(&self, text: &str, line: impl FnOnce() -> CallLine) {
        self.state.lock().mix_text(text);
        self.keep(|| TraceEvent::Call(line()));
    }

    /// Keeps a line without hashing it, for information that the hash already covers.
    pub(crate) fn keep(&self, event: impl FnOnce() -> TraceEvent) {
        let mut state = self.state.lock();
        if state.keep_lines {
            state.keep(event());
        }
    }

    /// Updates the readable names for the numeric IDs in messages.
    pub(crate) fn update_names(&self, update_names: impl FnOnce(&mut Names)) {
        update_names(&mut self.state.lock().names);
    }

    /// Records a network event.
    pub(crate) fn message(
        &self,
        from: NodeId,
        to: NodeId,
        envelope: &Envelope,
        passage: DeliveryEvent,
    ) {
        let mut state = self.state.lock();
        let is_new = passage != DeliveryEvent::Delivered;
        if !is_new && !state.keep_lines {
            return;
        }
        let digest = crc32fast::hash(&envelope.encode_to_vec());
        if is_new {
            state.messages += 1;
            state.mix_time();
            state.mix(from.0 << 32 | to.0 << 8 | u64::from(passage == DeliveryEvent::Lost));
            state.mix(u64::from(digest));
        }
        if state.keep_lines && !is_housekeeping(envelope) {
            state.keep(TraceEvent::Message(Box::new(MessageEvent {
                from: from.0,
                to: to.0,
                passage,
                digest,
                envelope: envelope.clone(),
            })));
        }
    }

    /// The hash of all events so far.
    pub fn hash(&self) -> u64 {
        self.state.lock().hash
    }

    /// Number of messages sent so far, including lost ones.
    pub fn messages(&self) -> u64 {
        self.state.lock().messages
    }

    /// All kept lines, oldest first, except heartbeats and append responses.
    pub fn lines(&self) -> Vec<String> {
        let state = self.state.lock();
        let lines = state.lines.iter().filter(|line| match &line.event {
            TraceEvent::Message(sent) => !is_heartbeat(&sent.envelope),
            TraceEvent::Event(_)
            | TraceEvent::Call(_)
            | TraceEvent::Request(_)
            | TraceEvent::Receipt(_)
            | TraceEvent::Response(_) => true,
        });
        lines.map(|line| state.text(line)).collect()
    }

    /// A short summary of the events relevant to the first of these violations, followed by the violations.
    pub fn summary(&self, violations: &[Violation]) -> Vec<String> {
        let (lines, names) = {
            let state = self.state.lock();
            (state.lines.iter().cloned().collect::<Vec<_>>(), state.names.clone())
        };
        crate::summary::summarize(&lines, &names, violations)
    }

    /// Describes a key's live values in a replica's encoded state.
    pub(crate) fn state(&self, bytes: &bytes::Bytes) -> String {
        self.state.lock().names.state(bytes)
    }

    /// Describes a log entry.
    pub(crate) fn entry(&self, entry: &quorate_proto::internal::Entry) -> String {
        self.state.lock().names.entry(entry).description.text
    }

    /// Number of lines currently kept.
    pub(crate) fn len(&self) -> usize {
        self.state.lock().lines.len()
    }

    /// Renders the messages about a key of a range (all keys if `None`) after the first `len` lines, without
    /// timestamps.
    pub(crate) fn messages_since(
        &self,
        len: usize,
        range: u64,
        key: Option<String>,
    ) -> Vec<String> {
        let (lines, names) = {
            let state = self.state.lock();
            (state.lines.iter().cloned().collect::<Vec<_>>(), state.names.clone())
        };
        crate::summary::messages_since(&lines, len, &names, range, key)
    }
}

/// Formats a line's timestamp as seconds since simulated time began.
pub(crate) fn format_timestamp(micros: u64) -> String {
    let (seconds, rest) = (micros / 1_000_000, micros % 1_000_000);
    format!("{seconds:>3}.{rest:06}  ")
}

impl State {
    fn micros(&self) -> u64 {
        let elapsed = self.started.map(|started| started.elapsed());
        elapsed.map_or(0, |elapsed| elapsed.as_micros() as u64)
    }

    fn mix_time(&mut self) {
        self.mix(self.micros());
    }

    fn mix(&mut self, number: u64) {
        self.hash = (self.hash ^ number).wrapping_mul(PRIME).rotate_left(29);
    }

    fn mix_text(&mut self, text: &str) {
        self.mix_time();
        self.mix(u64::from(crc32fast::hash(text.as_bytes())));
    }

    fn keep(&mut self, event: TraceEvent) {
        if self.lines.len() >= LINES_MAX {
            self.lines.pop_front();
        }
        let micros = self.micros();
        self.lines.push_back(Line { micros, event });
    }

    fn text(&self, line: &Line) -> String {
        let text = match &line.event {
            TraceEvent::Receipt(text) | TraceEvent::Event(text) => text.clone(),
            TraceEvent::Call(call) => {
                let label = if call.is_invocation { "invokes" } else { "receives" };
                let (number, client, text) = (call.number, call.client, &call.text);
                format!("[{number}] client {client} {label}: {text}")
            }
            TraceEvent::Request(text) | TraceEvent::Response(text) => format!("    {text}"),
            TraceEvent::Message(sent) => {
                let label = match sent.passage {
                    DeliveryEvent::Sent => "->",
                    DeliveryEvent::Lost => "-x",
                    DeliveryEvent::Delivered => "=>",
                    DeliveryEvent::Redelivered => "+>",
                };
                let body = sent.envelope.body.as_ref();
                let text = body.map_or_else(
                    || "response without a body".to_owned(),
                    |body| self.names.body(body).text,
                );
                let (from, to, range) = (sent.from, sent.to, sent.envelope.group);
                format!("n{from} {label} n{to}, range {range}: {text}")
            }
        };
        format_timestamp(line.micros) + &text
    }
}

/// Whether a message is housekeeping between nodes, which the trace never keeps as a line.
fn is_housekeeping(envelope: &Envelope) -> bool {
    matches!(
        &envelope.body,
        Some(Body::Beat(_) | Body::CatalogRequest(_) | Body::Catalog(_) | Body::CloseAt(_))
    )
}

/// Whether a message is a Raft heartbeat or an append response. These are frequent and uninformative.
fn is_heartbeat(envelope: &Envelope) -> bool {
    match &envelope.body {
        Some(Body::Append(append)) => append.entries.is_empty(),
        Some(Body::AppendResponse(_)) => true,
        _ => false,
    }
}
