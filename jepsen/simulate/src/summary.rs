//! A readable summary of a run, limited to the key that a violation names: calls on the key and their
//! responses, messages that carry it and their outcomes, leader changes, faults, and process starts and
//! stops, followed by the violations.
//!
//! The full trace is in `trace`, and the rendering of single messages is in `message`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_cluster::transport::DeliveryEvent;
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;

use crate::message::Names;
use crate::run::FINAL_CLIENTS;
use crate::trace::{CallLine, Line, MessageEvent, TraceEvent, format_timestamp};
use crate::violation::Violation;

/// Maximum length of a summary, in lines.
const LINES_MAX: usize = 60;
/// Maximum number of steps shown for a violation, and of violations shown.
const STEPS_MAX: usize = 8;
const PROBLEMS_MAX: usize = 3;
/// Copies of a message and their responses share one line if they occur within this time.
const GROUPING_WINDOW_MICROS: u64 = 20_000;
/// A message delayed by more than this gets another line when it arrives.
const LATE_MICROS: u64 = 30_000;

/// A line's priority. The lowest is dropped first when there are too many lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    Low,
    Normal,
    High,
}

/// A summary line before rendering.
#[derive(Clone, Debug)]
struct SummaryLine {
    micros: u64,
    priority: Priority,
    /// Whether this is a call, a fault, or a process start or stop.
    is_event: bool,
    /// For a call, its line numbers in the history.
    calls: Vec<u64>,
    /// For a message, its sender and recipients.
    from: Option<u64>,
    to: Vec<(u64, DeliveryEvent)>,
    text: String,
    /// The responses, each with the node that sent it.
    responses: Vec<(u64, String)>,
    /// Number of times that the message was resent.
    resends: usize,
}

/// Summarizes the trace lines that are relevant to the first of these violations.
pub(crate) fn summarize(lines: &[Line], names: &Names, violations: &[Violation]) -> Vec<String> {
    let key = violations.iter().find_map(|violations| violations.key.clone());
    let range = match &key {
        Some(key) => range_of(lines, names, key),
        None => violations.iter().find_map(|violations| range_in_message(&violations.text)),
    };
    let mut summarizer = Summarizer::new(names, key, range);
    summarizer.add_lines(lines);
    let violation_lines = violation_lines(violations);
    summarizer.drop_final_shutdown();
    let mut text = summarizer.render(LINES_MAX - violation_lines.len(), &cited(violations));
    text.extend(violation_lines);
    text
}

/// The history line numbers that the first violation cites.
fn cited(violations: &[Violation]) -> BTreeSet<u64> {
    let Some(first) = violations.first() else {
        return BTreeSet::new();
    };
    let texts = first.steps.iter().chain([&first.text]);
    let after_line = texts.flat_map(|text| text.split("line").skip(1));
    let numbers = after_line.flat_map(|text| {
        let text = text.trim_start_matches('s').trim_start();
        let end = text.find(|letter: char| !letter.is_ascii_digit() && letter != '–');
        let numbers = text[..end.unwrap_or(text.len())].split('–');
        numbers.filter_map(|number| number.parse().ok()).collect::<Vec<u64>>()
    });
    numbers.collect()
}

/// Renders the messages about a key of a range (all keys if `None`) from line `since` on, without calls or
/// timestamps.
pub(crate) fn messages_since(
    lines: &[Line],
    since: usize,
    names: &Names,
    range: u64,
    key: Option<String>,
) -> Vec<String> {
    let mut summarizer = Summarizer::new(names, key, Some(range));
    summarizer.add_lines(&lines[..since]);
    let known = summarizer.entries.len();
    summarizer.add_lines(&lines[since..]);
    let entry = summarizer.entries[known..].iter();
    let messages = entry.filter(|entry| !entry.is_event);
    messages.map(SummaryLine::render).collect()
}

/// The range that contains a key.
fn range_of(lines: &[Line], names: &Names, key: &str) -> Option<u64> {
    lines.iter().find_map(|line| match &line.event {
        TraceEvent::Message(sent) => match &sent.envelope.body {
            Some(body @ (Body::Append(_) | Body::Eventual(_))) => {
                let keys = names.body(body).keys;
                keys.iter().any(|one| one == key).then_some(sent.envelope.group)
            }
            Some(_) | None => None,
        },
        TraceEvent::Event(_)
        | TraceEvent::Call(_)
        | TraceEvent::Request(_)
        | TraceEvent::Receipt(_)
        | TraceEvent::Response(_) => None,
    })
}

/// The range that a violation's message names.
fn range_in_message(problem: &str) -> Option<u64> {
    let rest = problem.split_once("range ")?.1;
    let digits = rest.find(|letter: char| !letter.is_ascii_digit());
    rest[..digits.unwrap_or(rest.len())].parse().ok()
}

fn violation_lines(violations: &[Violation]) -> Vec<String> {
    let mut lines = Vec::new();
    for (at, violations) in violations.iter().take(PROBLEMS_MAX).enumerate() {
        lines.push(format!("WRONG: {}", violations.text));
        if at == 0 {
            let steps = violations.steps.iter().take(STEPS_MAX);
            lines.extend(steps.map(|step| format!("       {step}")));
        }
    }
    if violations.len() > PROBLEMS_MAX {
        let more = violations.len() - PROBLEMS_MAX;
        lines.push(format!("and {more} more like it"));
    }
    lines
}

/// For each message in flight, its send time and the summary line that shows it, if any.
type InFlight = Vec<(u64, Option<usize>)>;

struct Summarizer<'a> {
    names: &'a Names,
    /// The key to follow, or `None` for all keys of the range.
    key: Option<String>,
    /// The range to follow, or `None` for all ranges.
    range: Option<u64>,
    entries: Vec<SummaryLine>,
    /// The requests shown, by (sender, recipient, range, request ID): each one's summary line, and the text
    /// to show if it is an append that succeeds.
    requests: BTreeMap<(u64, u64, u64, u64), (usize, String)>,
    /// Messages in flight, by (sender, recipient, digest).
    in_flight: BTreeMap<(u64, u64, u32), InFlight>,
    /// The latest leader, as (term, node).
    leader: (u64, u64),
    /// The log indexes that hold a write of the key, with their terms.
    watched: BTreeMap<u64, u64>,
    /// The watched indexes that are known to be committed.
    committed: BTreeSet<u64>,
}

impl<'a> Summarizer<'a> {
    fn new(names: &'a Names, key: Option<String>, range: Option<u64>) -> Summarizer<'a> {
        Summarizer {
            names,
            key,
            range,
            entries: Vec::new(),
            requests: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            leader: (0, 0),
            watched: BTreeMap::new(),
            committed: BTreeSet::new(),
        }
    }

    fn add_lines(&mut self, lines: &[Line]) {
        let mut answered: Option<&str> = None;
        // Receipts stand in for the calls of a key that has no history.
        let has_calls = |key: &String| {
            lines.iter().any(|it| matches!(&it.event, TraceEvent::Call(call) if call.key == *key))
        };
        let receipts_of =
            self.key.as_ref().filter(|key| !has_calls(key)).map(|key| format!("{key} "));
        for (at, line) in lines.iter().enumerate() {
            match &line.event {
                TraceEvent::Event(text) => self.event(line.micros, text.clone()),
                TraceEvent::Call(call) => {
                    let request_text = match lines.get(at + 1).map(|next| &next.event) {
                        Some(TraceEvent::Request(text)) if call.is_invocation => {
                            Some(text.as_str())
                        }
                        _ => None,
                    };
                    let response = answered.take().filter(|_| !call.is_invocation);
                    self.call(line.micros, call, request_text.or(response));
                }
                TraceEvent::Receipt(text)
                    if receipts_of.as_ref().is_some_and(|it| text.contains(it)) =>
                {
                    self.event(line.micros, text.clone())
                }
                TraceEvent::Receipt(_) | TraceEvent::Request(_) => {}
                TraceEvent::Response(text) => answered = Some(text),
                TraceEvent::Message(sent) => self.message(line.micros, sent),
            }
        }
    }

    fn event(&mut self, micros: u64, text: String) {
        self.push_line(micros, Priority::High, text);
        if let Some(entry) = self.entries.last_mut() {
            entry.is_event = true;
        }
    }

    fn push_line(&mut self, micros: u64, priority: Priority, text: String) {
        self.entries.push(SummaryLine {
            micros,
            priority,
            is_event: false,
            calls: Vec::new(),
            from: None,
            to: Vec::new(),
            text,
            responses: Vec::new(),
            resends: 0,
        });
    }

    fn concerns(&self, keys: &[String]) -> bool {
        match &self.key {
            Some(key) => keys.contains(key),
            None => !keys.is_empty(),
        }
    }

    fn in_range(&self, group: u64) -> bool {
        self.range.is_none_or(|range| range == group)
    }

    fn call(&mut self, micros: u64, call: &CallLine, detail: Option<&str>) {
        if !self.concerns(std::slice::from_ref(&call.key)) {
            return;
        }
        let detail = detail.filter(|text| !text.is_empty());
        let detail = detail.map_or(String::new(), |text| format!(" {text}"));
        let (number, text) = (call.number, &call.text);
        let client = match call.client.checked_sub(FINAL_CLIENTS) {
            Some(last) => format!("reader {}", last + 1),
            None => format!("client {}", call.client),
        };
        let text = format!("{text}{detail}");
        if call.is_invocation {
            self.event(micros, format!("[{number}] {client}: {text}"));
            if let Some(entry) = self.entries.last_mut() {
                entry.calls = vec![number];
            }
            return;
        }
        // Show a call on one line if nothing is shown between its invocation and its completion.
        let begin = format!("[{}] {client}: ", number - 1);
        match self.entries.last_mut() {
            Some(entry) if entry.text.starts_with(&begin) => {
                let request_text = entry.text.split_off(begin.len());
                entry.text =
                    format!("[{}–{number}] {client}: {request_text}; result: {text}", number - 1);
                entry.calls.push(number);
            }
            _ => {
                self.event(micros, format!("[{number}] {client} receives: {text}"));
                if let Some(entry) = self.entries.last_mut() {
                    entry.calls = vec![number];
                }
            }
        }
    }

    fn message(&mut self, micros: u64, sent: &MessageEvent) {
        let message_key = (sent.from, sent.to, sent.digest);
        match sent.passage {
            DeliveryEvent::Delivered => {
                return self.on_delivery(micros, message_key, sent.from, sent.to);
            }
            DeliveryEvent::Redelivered => return self.on_duplicate(micros, sent),
            DeliveryEvent::Sent | DeliveryEvent::Lost => {}
        }
        self.track_leader(micros, sent);
        let line = match &sent.envelope.body {
            Some(_) if sent.envelope.response => {
                self.on_response(micros, sent);
                None
            }
            Some(body) => self.request(micros, sent, body),
            None => None,
        };
        if sent.passage == DeliveryEvent::Sent {
            let waiting = self.in_flight.entry(message_key).or_default();
            waiting.push((micros, line));
        }
    }

    /// Handles a delivery. Adds a line if the message was shown and took long to arrive.
    fn on_delivery(&mut self, micros: u64, message_key: (u64, u64, u32), from: u64, to: u64) {
        let Some(waiting) = self.in_flight.get_mut(&message_key) else {
            return;
        };
        if waiting.is_empty() {
            return;
        }
        let (sent, line) = waiting.remove(0);
        let Some(line) = line.filter(|_| micros - sent > LATE_MICROS) else {
            return;
        };
        let text = self.entries[line].text.clone();
        let text = format!("n{to} receives a delayed message from n{from}: {text}");
        self.push_line(micros, Priority::Normal, text);
    }

    /// Handles the late delivery of a duplicate.
    fn on_duplicate(&mut self, micros: u64, sent: &MessageEvent) {
        let description = sent.envelope.body.as_ref().map(|body| self.names.body(body));
        if let Some(description) =
            description.filter(|description| self.concerns(&description.keys))
        {
            let (from, to) = (sent.from, sent.to);
            let text = format!("n{to} receives a duplicate from n{from}: {}", description.text);
            self.push_line(micros, Priority::Normal, text);
        }
    }

    /// Reports leader changes and commits, inferred from the leaders' append requests.
    fn track_leader(&mut self, micros: u64, sent: &MessageEvent) {
        let Some(Body::Append(append)) = &sent.envelope.body else {
            return;
        };
        if !self.in_range(sent.envelope.group) {
            return;
        }
        let vote = append.vote.unwrap_or_default();
        if self.range.is_some() && (vote.term, vote.node) > self.leader {
            self.leader = (vote.term, vote.node);
            let text = format!("n{} leads in term {}", vote.node, vote.term);
            self.push_line(micros, Priority::High, text);
        }
        let committed = append.committed.map_or(0, |committed| committed.index);
        let newly_committed = self.watched.range(..=committed).map(|(index, _)| *index);
        let newly_committed: Vec<u64> =
            newly_committed.filter(|index| self.committed.insert(*index)).collect();
        for index in newly_committed {
            let text = format!("n{} reports index {index} committed", sent.from);
            self.push_line(micros, Priority::Normal, text);
        }
    }

    fn request(&mut self, micros: u64, sent: &MessageEvent, body: &Body) -> Option<usize> {
        let (priority, text, response) = match body {
            Body::Append(append) if self.in_range(sent.envelope.group) => {
                let (text, response) = self.append(append)?;
                (Priority::Normal, text, response)
            }
            Body::Vote(vote) if self.in_range(sent.envelope.group) && !vote.pre_vote => {
                (Priority::Normal, self.names.body(body).text, String::new())
            }
            Body::Snapshot(_) | Body::TransferLeader(_)
                if self.in_range(sent.envelope.group) && self.range.is_some() =>
            {
                (Priority::Normal, self.names.body(body).text, String::new())
            }
            Body::Append(_) | Body::Vote(_) => return None,
            body => {
                let description = self.names.body(body);
                if !self.concerns(&description.keys) {
                    return None;
                }
                (Priority::Normal, description.text, String::new())
            }
        };
        let line = self.add_message(micros, sent, priority, text);
        let envelope = &sent.envelope;
        let request = (sent.from, sent.to, envelope.group, envelope.id);
        self.requests.insert(request, (line, response));
        Some(line)
    }

    /// Describes the entries of an append that write the key or overwrite such an entry. Also returns the
    /// text for a successful response.
    fn append(&mut self, append: &wire::AppendRequest) -> Option<(String, String)> {
        let mut texts = Vec::new();
        let mut indices = Vec::new();
        for entry in &append.entries {
            let entry = self.names.entry(entry);
            let known = self.watched.get(&entry.index).copied();
            let (index, term) = (entry.index, entry.term);
            let concerned = self.concerns(&entry.description.keys);
            let replaces = known.is_some_and(|known| known != term);
            if concerned || replaces {
                texts.push(format!("{index} of term {term}: {}", entry.description.text));
                indices.push(index.to_string());
            }
            if concerned {
                self.watched.insert(index, term);
            }
        }
        let text = format!("append {}", texts.join("; "));
        let response = format!("has {}", indices.join(", "));
        (!texts.is_empty()).then_some((text, response))
    }

    /// Adds a message to the summary, merging it into an identical line if possible. Returns the line's
    /// index.
    fn add_message(
        &mut self,
        micros: u64,
        sent: &MessageEvent,
        priority: Priority,
        text: String,
    ) -> usize {
        let (from, to) = (sent.from, (sent.to, sent.passage));
        let mut copies = self.entries.iter().enumerate().rev();
        let same = copies.find(|(_, entry)| entry.from == Some(from) && entry.text == text);
        let same = same.map(|(line, entry)| {
            let is_new = entry.to.iter().all(|(node, _)| *node != to.0);
            (line, is_new && micros - entry.micros <= GROUPING_WINDOW_MICROS, is_new)
        });
        match same {
            Some((line, true, _)) => {
                self.entries[line].to.push(to);
                return line;
            }
            // Count a resend only if it was unanswered. After a response, it is a new request.
            Some((line, false, false)) if self.entries[line].responses.is_empty() => {
                self.entries[line].resends += 1;
                return line;
            }
            Some((_, false, _)) | None => {}
        }
        self.entries.push(SummaryLine {
            micros,
            priority,
            is_event: false,
            calls: Vec::new(),
            from: Some(from),
            to: vec![to],
            text,
            responses: Vec::new(),
            resends: 0,
        });
        self.entries.len() - 1
    }

    fn on_response(&mut self, micros: u64, sent: &MessageEvent) {
        let envelope = &sent.envelope;
        let request = (sent.to, sent.from, envelope.group, envelope.id);
        let (Some((line, success_text)), Some(body)) =
            (self.requests.remove(&request), &envelope.body)
        else {
            return;
        };
        let text = match body {
            Body::AppendResponse(response) => {
                use wire::append_response::Kind;
                match response.kind() {
                    Kind::Success | Kind::Partial => success_text,
                    Kind::Conflict | Kind::HigherVote => self.names.body(body).text,
                }
            }
            Body::VoteResponse(response) if !response.granted => "no".to_owned(),
            Body::VoteResponse(_) => "yes".to_owned(),
            body => self.names.body(body).text,
        };
        let lost = if sent.passage == DeliveryEvent::Lost { " (lost)" } else { "" };
        let text = format!("{text}{lost}");
        let entry = &self.entries[line];
        let mut between = self.entries[line..].iter();
        let together =
            micros - entry.micros <= GROUPING_WINDOW_MICROS && !between.any(|one| one.is_event);
        let answered = entry.responses.contains(&(sent.from, text.clone()));
        match (together, answered) {
            (true, false) => self.entries[line].responses.push((sent.from, text)),
            (_, true) => {}
            (false, false) => {
                let (from, to) = (sent.from, sent.to);
                self.entries[line].responses.push((from, String::new()));
                let text = format!("n{from} -> n{to}: {text}");
                self.push_line(micros, Priority::Low, text);
            }
        }
    }

    /// Drops the lines about the final shutdown of all processes.
    fn drop_final_shutdown(&mut self) {
        let ends = |entry: &SummaryLine| {
            let words: Vec<&str> = entry.text.split(' ').collect();
            matches!(words[..], ["node", _, "stops"])
        };
        while self.entries.last().is_some_and(ends) {
            self.entries.pop();
        }
    }

    /// Renders at most `lines_max` lines. If there are more, drops the lowest-priority lines first, then
    /// those far from the cited calls.
    fn render(&self, lines_max: usize, cited: &BTreeSet<u64>) -> Vec<String> {
        let at_least = |min_priority: Priority| {
            self.entries.iter().filter(move |entry| entry.priority >= min_priority)
        };
        let min_priority = if at_least(Priority::Low).count() > lines_max {
            Priority::Normal
        } else {
            Priority::Low
        };
        let entry: Vec<&SummaryLine> = at_least(min_priority).collect();
        let kept = nearest(&entry, lines_max, cited);
        let mut lines = Vec::new();
        let mut omitted = 0;
        for (at, entry) in entry.iter().enumerate() {
            if !kept.contains(&at) {
                omitted += 1;
                continue;
            }
            if omitted > 0 {
                lines.push(format!("             … {omitted} lines omitted"));
                omitted = 0;
            }
            lines.push(format_timestamp(entry.micros) + &entry.render());
        }
        if omitted > 0 {
            lines.push(format!("             … {omitted} lines omitted"));
        }
        lines
    }
}

/// Chooses the lines to keep: all if they fit, otherwise those nearest to cited calls, faults and the end.
/// The result, including gap markers, fits in `lines_max`.
fn nearest(entry: &[&SummaryLine], lines_max: usize, cited: &BTreeSet<u64>) -> BTreeSet<usize> {
    if entry.len() <= lines_max {
        return (0..entry.len()).collect();
    }
    let is_cited = |entry: &&SummaryLine| entry.calls.iter().any(|call| cited.contains(call));
    let is_fault = |entry: &&SummaryLine| entry.text.starts_with("fault ");
    let indexed = entry.iter().enumerate();
    let mut anchors: Vec<usize> =
        indexed.clone().filter(|(_, one)| is_cited(one)).map(|at| at.0).collect();
    anchors.extend(indexed.filter(|(_, one)| is_fault(one)).map(|at| at.0));
    anchors.truncate(lines_max / 4);
    anchors.push(entry.len() - 1);
    let mut kept = BTreeSet::new();
    for distance in 0..entry.len() {
        for anchor in &anchors {
            for at in [anchor.checked_sub(distance), anchor.checked_add(distance)] {
                let Some(at) = at.filter(|at| *at < entry.len()) else {
                    continue;
                };
                kept.insert(at);
                if kept.len() + gaps(&kept, entry.len()) > lines_max {
                    kept.remove(&at);
                    return kept;
                }
            }
        }
    }
    kept
}

/// The number of gaps between and around the kept lines.
fn gaps(kept: &BTreeSet<usize>, len: usize) -> usize {
    let ends = kept.iter().filter(|at| **at + 1 < len && !kept.contains(&(**at + 1)));
    ends.count() + usize::from(!kept.contains(&0))
}

impl SummaryLine {
    fn render(&self) -> String {
        let mut text = String::new();
        if let Some(from) = self.from {
            let to = self.to.iter().map(|(node, passage)| match passage {
                DeliveryEvent::Lost => format!("n{node} (lost)"),
                DeliveryEvent::Sent | DeliveryEvent::Delivered | DeliveryEvent::Redelivered => {
                    format!("n{node}")
                }
            });
            text += &format!("n{from} -> {}: ", to.collect::<Vec<_>>().join(", "));
        }
        text += &self.text;
        let mut responses: Vec<(&str, Vec<String>)> = Vec::new();
        for (node, response) in self.responses.iter().filter(|(_, text)| !text.is_empty()) {
            let node = format!("n{node}");
            match responses.iter_mut().find(|(text, _)| text == response) {
                Some((_, nodes)) => nodes.push(node),
                None => responses.push((response, vec![node])),
            }
        }
        for (response, nodes) in responses {
            text += &format!("; {}: {response}", nodes.join(", "));
        }
        match self.resends {
            0 => {}
            1 => text += " (resent once)",
            times => text += &format!(" (resent {times} times)"),
        }
        text
    }
}
