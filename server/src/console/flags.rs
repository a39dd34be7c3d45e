//! The console's feature flag endpoints: listing definitions and toggling a flag.

use std::collections::BTreeMap;

use axum::response::Response;
use quorate_client::flags::Flag;
use quorate_client::{CasOutcome, Expect, ReadOptions, WriteOptions};
use quorate_documents::text_of;
use quorate_proto::v1;
use quorate_types::Level;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use tonic::Status;

use super::keys::{next_of, scan};
use super::question::{Question, answer, answer_or_why, failed, overtaken};
use super::shown::{bytes_shown, receipt_shown};

/// Maximum size of a flag that the page shows. Parsing takes about a hundred times as much memory.
const FLAG_SHOWN_MAX_BYTES: usize = 256 << 10;

/// Lists one page of the flags under a prefix.
pub(super) async fn flags(question: Question) -> Response {
    answer_or_why(scan(&question).await.map(|page| {
        json!({
            "flags": page.entries.iter().map(shown).collect::<Vec<_>>(),
            "next": next_of(&page),
            "receipt": page.receipt.as_ref().map(receipt_shown),
        })
    }))
}

fn shown(entry: &v1::KeyValue) -> Value {
    let mut shown = json!({"key": bytes_shown(&entry.key, usize::MAX), "revision": entry.revision});
    if entry.value.len() > FLAG_SHOWN_MAX_BYTES {
        shown["problem"] =
            format!("too large to display: the limit is {FLAG_SHOWN_MAX_BYTES} bytes").into();
        return shown;
    }
    match Flag::parse(&entry.value) {
        Ok(flag) => shown["flag"] = json!(flag),
        Err(error) => shown["problem"] = error.to_string().into(),
    }
    shown
}

/// Toggles a flag, if it is still at revision `seen`.
pub(super) async fn switch(question: Question) -> Response {
    answer(Box::pin(turn(&question)).await)
}

async fn turn(question: &Question) -> Result<Value, Status> {
    let (client, key, seen) = (
        question.client()?,
        question.query.bytes("key"),
        question.number("seen")?,
    );
    let read = ReadOptions {
        ladder: Some(Level::Linearizable.into()),
        ..ReadOptions::default()
    };
    let got = client.get_with(key.clone(), read).await.map_err(failed)?;
    let entry = got
        .entry
        .filter(|entry| Some(entry.revision.0) == seen && got.siblings.is_empty());
    let entry = entry.ok_or_else(|| overtaken("The flag"))?;
    let (is_on, value) = switched(&entry.value)
        .ok_or_else(|| Status::invalid_argument("the key's value is not a valid flag"))?;
    let set = client.compare_and_set(
        key,
        Expect::Revision(entry.revision),
        value,
        WriteOptions::default(),
    );
    if matches!(set.await.map_err(failed)?, CasOutcome::Refused { .. }) {
        return Err(overtaken("The flag"));
    }
    Ok(json!({"done": if is_on { "The flag is enabled." } else { "The flag is disabled." }}))
}

/// Toggles `enabled` in a flag definition, keeping all other values as written. Returns the new state and the
/// new definition.
fn switched(definition: &[u8]) -> Option<(bool, String)> {
    let is_on = !Flag::parse(definition).ok()?.enabled;
    let mut fields: BTreeMap<String, Box<RawValue>> =
        serde_json::from_str(&text_of(definition).ok()?).ok()?;
    fields.insert("enabled".to_owned(), to_raw_value(&is_on).ok()?);
    Some((is_on, serde_json::to_string(&fields).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_rounds_no_number() {
        let flag = r#"{"default":"a","type":"number","variants":{"a":1.10000000000000000001}}"#;
        let off = flag.replace(r#""type""#, r#""enabled":false,"type""#);
        assert_eq!(
            switched(format!("\u{feff}{flag}").as_bytes()),
            Some((false, off.clone()))
        );
        assert_eq!(
            switched(off.as_bytes()),
            Some((true, off.replace("false", "true")))
        );
        assert_eq!(switched(b"{}"), None);
    }
}
