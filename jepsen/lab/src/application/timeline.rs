//! Describes the few requests that show an anomaly or a failure. Stored bytes become printable text, and secrets are masked.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::secrets::MASK;
use serde::Serialize;

use super::analysis::Anomaly;
use super::call::Api;
use super::history::{Action, Event, Guard, History, Key, Outcome, Value};
use super::masking::{environment_secrets, mask};

const KEY_MAX_CHARS: usize = 80;
/// Maximum number of values of one read that are shown.
const VALUES_MAX: usize = 4;
/// The number of latest acquisitions that are shown for a lost lock.
const ACQUISITIONS_MAX: usize = 3;
/// The numbers of requests that are shown before and after the one that is closest to a failure.
const REQUESTS_BEFORE: usize = 12;
const REQUESTS_AFTER: usize = 7;

/// One request of a timeline.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Step {
    /// Relative to the timeline's first request.
    pub(super) begin_ms: u64,
    pub(super) end_ms: u64,
    /// `A`, `B` and so on, or `lab` for a read after the run.
    pub(super) client: String,
    pub(super) node: usize,
    pub(super) request: String,
    pub(super) result: String,
    pub(super) fault: Option<&'static str>,
    /// Whether this request shows the anomaly or, around a failure, has met the fault.
    pub(super) is_marked: bool,
}

/// Shortens text, and escapes what a terminal could interpret.
pub(super) fn printable(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let escaped = |it: char| {
        if matches!(it, '"' | '\'' | '\\') { it.to_string() } else { it.escape_debug().to_string() }
    };
    let mut shown = String::from_iter(text.chars().take(KEY_MAX_CHARS).map(escaped));
    shown.extend(text.chars().nth(KEY_MAX_CHARS).map(|_| '…'));
    shown
}

/// The timeline of an anomaly, in the order in which its requests ended.
pub(super) fn of(history: &History, key: &Key, anomaly: &Anomaly<'_>) -> Vec<Step> {
    let mut events =
        Vec::from_iter(anomaly.related.iter().chain([&anomaly.event]).map(|it| (key, *it)));
    if let Some(lock) = &anomaly.event.lost_lock {
        events.extend(acquisitions(history, lock, anomaly.event.end));
    }
    events.sort_by_key(|(_, event)| event.end);
    events.dedup_by(|one, other| std::ptr::eq(one.1, other.1));
    steps(history, &events, |event| std::ptr::eq(event, anomaly.event))
}

/// The latest requests before `time` that took a lock, or joined its queue.
fn acquisitions<'a>(history: &'a History, lock: &Key, time: Duration) -> Vec<(&'a Key, &'a Event)> {
    let is_queue = lock.name.ends_with(b"/");
    let keys = history
        .keys
        .range(lock..)
        .take_while(|(key, _)| *key == lock || is_queue && lock.is_prefix_of(key));
    let events = keys.flat_map(|(key, events)| events.iter().map(move |event| (key, event)));
    let mut taken = Vec::from_iter(events.filter(|(_, it)| {
        it.access.action == Action::Put && it.outcome == Outcome::Done && it.end < time
    }));
    taken.sort_by_key(|(_, event)| event.end);
    taken.split_off(taken.len().saturating_sub(ACQUISITIONS_MAX))
}

/// The requests around the latest one with the highest rank, and the latest before them that has met a fault.
pub(super) fn around<R: Ord>(history: &History, rank: impl Fn(&Key, &Event) -> R) -> Vec<Step> {
    let mut requests = history.requests();
    requests
        .retain(|(_, event)| event.name != "lease-keep-alive" || event.outcome != Outcome::Done);
    let Some(center) = (0..requests.len()).max_by_key(|at| rank(requests[*at].0, requests[*at].1))
    else {
        return Vec::new();
    };
    let mut shown =
        BTreeSet::from_iter(center.saturating_sub(REQUESTS_BEFORE)..=center + REQUESTS_AFTER);
    shown.extend(requests[..=center].iter().rposition(|(_, event)| event.fault.is_some()));
    let events = Vec::from_iter(shown.into_iter().filter_map(|at| requests.get(at).copied()));
    steps(history, &events, |event| event.fault.is_some())
}

fn steps(
    history: &History,
    events: &[(&Key, &Event)],
    is_marked: impl Fn(&Event) -> bool,
) -> Vec<Step> {
    let start = events.iter().map(|(_, event)| event.begin).min().unwrap_or_default();
    let ms = |time: Duration| (time - start).as_millis() as u64;
    let step = |&(key, event): &(&Key, &Event)| {
        let values = describe_values(
            &event.access.values,
            event.access.action != Action::Other && history.is_secret(key),
        );
        Step {
            begin_ms: ms(event.begin),
            end_ms: ms(event.end),
            client: history.client_name(event),
            node: event.node,
            request: mask(&describe_request(event, key, &values), &environment_secrets()),
            result: mask(&describe_result(event, key, &values), &environment_secrets()),
            fault: event.fault,
            is_marked: is_marked(event),
        }
    };
    events.iter().map(step).collect()
}

fn describe_values(values: &[Value], is_secret: bool) -> String {
    let describe = |value: &Value| match value {
        _ if is_secret => MASK.to_owned(),
        Value { preview, is_truncated: true, .. } => printable(preview) + "…",
        Value { preview, .. } if preview.is_empty() => "(empty)".to_owned(),
        Value { preview, .. } => printable(preview),
    };
    let mut shown = Vec::from_iter(values.iter().take(VALUES_MAX).map(describe));
    shown.extend(values.get(VALUES_MAX).map(|_| "…".to_owned()));
    shown.join(" | ")
}

fn describe_request(event: &Event, key: &Key, values: &str) -> String {
    let (name, action) = (event.name, event.access.action);
    let named = printable(
        &key.name[..event.access.scanned_bytes.unwrap_or(usize::MAX).min(key.name.len())],
    );
    let operation = match action {
        _ if !matches!(name, "txn" | "batch") => "",
        Action::Get => ": get",
        Action::Put => ": put",
        Action::Delete => ": delete",
        Action::Update | Action::DeletePrefix | Action::Other => "",
    };
    let value = if action == Action::Put { format!(" = {values}") } else { String::new() };
    let request = format!("{name}{operation} {named}{value}");
    let guard = match event.access.guard {
        Guard::None => "",
        Guard::Condition if operation.is_empty() && name != "delete" && name != "put" => "",
        Guard::Context => " with a context",
        Guard::Condition => " with a condition",
    };
    format!("{}{guard}", request.trim_end())
}

fn describe_result(event: &Event, key: &Key, values: &str) -> String {
    let mut result = match (&event.outcome, event.access.action) {
        (Outcome::Done, Action::Get) if event.access.scanned_bytes.is_some() => {
            match printable(&key.name) {
                key if values.is_empty() => format!("lacks {key}"),
                key => format!("has {key} = {values}"),
            }
        }
        (Outcome::Done, Action::Other) if values.is_empty() => "done".to_owned(),
        (Outcome::Done, Action::Get) if values.is_empty() => "not found".to_owned(),
        (Outcome::Done, Action::Get | Action::Other) => values.to_owned(),
        (Outcome::Done, Action::Update) => format!("applied, now {values}"),
        (Outcome::Done, _) => "applied".to_owned(),
        (Outcome::ConditionFailed, _) => "the condition failed".to_owned(),
        (Outcome::Refused(reason), _) => format!("refused: {reason}"),
        (Outcome::Unknown(reason), _) => format!("unknown: {reason}"),
    };
    if let hidden @ 1.. = event.access.hidden_values {
        result += &format!(" and {hidden} more, not returned");
    }
    let requested = event.level.clone().filter(|_| event.api == Api::Etcd);
    result.extend(
        event.served_level.map(|it| it.to_string()).or(requested).map(|it| format!(" ({it})")),
    );
    if !event.is_delivered && event.fault != Some("response lost") {
        result += ", after the client had stopped waiting";
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_printable_short_and_masked() {
        let values = [Value::new(b"\x1b[2J\"a\"\n"), Value::new(&[b'x'; 99])];
        let expected = format!("\\u{{1b}}[2J\"a\"\\n | {}…", "x".repeat(48));
        assert_eq!(describe_values(&values, false), expected);
        assert_eq!(describe_values(&values, true), "(secret) | (secret)");
    }
}
