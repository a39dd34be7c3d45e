//! Describes the few requests that show an anomaly. Stored bytes become printable text, and secrets are masked.

use std::time::Duration;

use quorate_client::secrets::MASK;
use serde::Serialize;

use super::analysis::Anomaly;
use super::history::{Action, Event, Guard, History, Key, Outcome, Value};

const KEY_MAX_CHARS: usize = 80;
/// Maximum number of values of one read that are shown.
const VALUES_MAX: usize = 4;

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
    /// Whether this request shows the anomaly.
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
    let mut events = anomaly.related.clone();
    events.push(anomaly.event);
    events.sort_by_key(|event| event.end);
    events.dedup_by(|one, other| std::ptr::eq(*one, *other));
    let start = events.iter().map(|event| event.begin).min().unwrap_or_default();
    let ms = |time: Duration| (time - start).as_millis() as u64;
    let mut clients = Vec::new();
    let step = |event: &Event| {
        let client = history.client_of(event).map(|client| {
            if !clients.contains(&client) {
                clients.push(client);
            }
            clients
                .iter()
                .zip('A'..)
                .find_map(|(it, name)| (*it == client).then_some(name))
                .unwrap_or('?')
        });
        let values = describe_values(&event.access.values, history.is_secret(key));
        Step {
            begin_ms: ms(event.begin),
            end_ms: ms(event.end),
            client: client.map_or("lab".to_owned(), String::from),
            node: event.node,
            request: describe_request(event, &printable(&key.name), &values),
            result: describe_result(event, &values),
            fault: event.fault,
            is_marked: std::ptr::eq(event, anomaly.event),
        }
    };
    events.into_iter().map(step).collect()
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

fn describe_request(event: &Event, key: &str, values: &str) -> String {
    let request = match event.access.action {
        Action::Get => format!("get {key}"),
        Action::Put => format!("put {key} = {values}"),
        Action::Delete => format!("delete {key}"),
        Action::Update => format!("update {key}"),
        Action::DeletePrefix => format!("delete the prefix {key}"),
        Action::Other(name) => format!("{name} {key}"),
    };
    let guard = match event.access.guard {
        Guard::None => "",
        Guard::Context => " with a context",
        Guard::Condition => " with a condition",
    };
    format!("{}{guard}", request.trim_end())
}

fn describe_result(event: &Event, values: &str) -> String {
    let mut result = match (&event.outcome, event.access.action) {
        (Outcome::Done, Action::Get) if values.is_empty() => "not found".to_owned(),
        (Outcome::Done, Action::Get) => values.to_owned(),
        (Outcome::Done, Action::Update) => format!("applied, now {values}"),
        (Outcome::Done, _) => "applied".to_owned(),
        (Outcome::ConditionFailed, _) => "the condition failed".to_owned(),
        (Outcome::Refused(reason), _) => format!("refused: {reason}"),
        (Outcome::Unknown(reason), _) => format!("unknown: {reason}"),
    };
    if let hidden @ 1.. = event.access.hidden_values {
        result += &format!(" and {hidden} more, not returned");
    }
    result.extend(event.served_level.map(|level| format!(" ({level})")));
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
