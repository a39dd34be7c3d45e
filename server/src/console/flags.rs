//! The console's feature flag endpoints: listing definitions, the history of a flag, and toggling a flag.

use std::collections::BTreeMap;

use axum::response::Response;
use bytes::Bytes;
use quorate_client::config::{ConfigError, KeyVersion, RESERVED};
use quorate_client::flags::{FLAGS_PREFIX, Flag};
use quorate_cluster::access::Permission;
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::Requirement;
use quorate_documents::text_of;
use quorate_proto::v1;
use serde::Deserialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use tonic::Status;

use super::configuration::{STEPS_MAX, step_to_json};
use super::json::{PREVIEW_BYTES, key_to_json, receipt_to_json, time_to_json};
use super::paging::{Window, scan_page};
use super::request::{ConsoleRequest, config_error_status, conflict_error, json_response};

/// Maximum size of a flag that the page shows. Parsing takes about a hundred times as much memory.
const FLAG_DISPLAY_MAX_BYTES: usize = 256 << 10;

/// The values in a definition as they were written. Parsing would round their numbers.
#[derive(Deserialize)]
struct WrittenFlag {
    variants: BTreeMap<String, Box<RawValue>>,
    #[serde(default)]
    rules: Vec<WrittenRule>,
}

#[derive(Deserialize)]
struct WrittenRule {
    #[serde(default, rename = "if")]
    conditions: Vec<WrittenCondition>,
}

#[derive(Deserialize)]
struct WrittenCondition {
    #[serde(default)]
    values: Vec<Box<RawValue>>,
}

/// Lists one page of the flags whose names start with `prefix`. If that has a slash, it is the start of their keys.
pub(super) async fn flags(request: ConsoleRequest) -> Response {
    request.respond_inline(Box::pin(list_flags(&request)).await)
}

async fn list_flags(request: &ConsoleRequest) -> Result<Value, Status> {
    let mut prefix = request.query.text("prefix");
    if !prefix.contains('/') {
        prefix.insert_str(0, FLAGS_PREFIX);
    }
    let directory = &prefix[..prefix.rfind('/').map_or(0, |slash| slash + 1)];
    let (page, cursors) = scan_page(request, prefix.clone().into(), "").await?;
    let to_json = |entry: &v1::KeyValue| {
        let mut object = definition_to_json(&entry.value, request.is_masked(&entry.key));
        object["key"] = key_to_json(&entry.key);
        object["name"] = key_to_json(&entry.key[directory.len()..]);
        object["revision"] = entry.revision.into();
        object["siblings"] = entry.siblings.into();
        object["may_write"] = request.may_write(Keys::One(entry.key.clone())).into();
        object
    };
    let flags = page.entries.iter().filter(|entry| !entry.key.starts_with(RESERVED.as_bytes()));
    Ok(json!({
        "flags": flags.map(to_json).collect::<Vec<_>>(),
        "directory": directory,
        "may_write": request.may_write(Keys::Prefix(directory.to_owned().into())),
        "page": cursors,
        "receipt": page.receipt.as_ref().map(receipt_to_json),
    }))
}

/// Formats a definition as `flag`, or the reason why it is none as `problem`. A secret shows only whether it is enabled.
fn definition_to_json(definition: &[u8], is_masked: bool) -> Value {
    if definition.len() > FLAG_DISPLAY_MAX_BYTES {
        let problem = format!("too large to display: the limit is {FLAG_DISPLAY_MAX_BYTES} bytes");
        return json!({"problem": problem});
    }
    match (Flag::parse(definition), is_masked) {
        (Ok(flag), true) => json!({"enabled": flag.enabled, "masked": true}),
        // The error can quote the value.
        (Err(_), true) => json!({"problem": "invalid flag", "masked": true}),
        (Ok(flag), false) => {
            json!({"enabled": flag.enabled, "flag": with_written_values(json!(flag), definition)})
        }
        (Err(error), false) => json!({"problem": format!("invalid flag: {error}")}),
    }
}

/// Replaces the values of a flag's variants and conditions with their text in `definition`.
fn with_written_values(mut flag: Value, definition: &[u8]) -> Option<Value> {
    let written: WrittenFlag = serde_json::from_str(&text_of(definition).ok()?).ok()?;
    for (name, value) in written.variants {
        flag["variants"][name] = value.get().into();
    }
    for (rule_index, rule) in written.rules.iter().enumerate() {
        for (index, condition) in rule.conditions.iter().enumerate() {
            let shown = flag.pointer_mut(&format!("/rules/{rule_index}/if/{index}"))?;
            shown["values"] = condition.values.iter().map(|value| value.get()).collect();
        }
    }
    Some(flag)
}

/// Lists one page of the definitions that the flag with the key `key` has had, as `quorate flag history` does.
pub(super) async fn history(request: ConsoleRequest) -> Response {
    request.respond_inline(Box::pin(load_history(&request)).await)
}

async fn load_history(request: &ConsoleRequest) -> Result<Value, Status> {
    let (key, window) = (request.query.text("key"), Window::new(request, "steps", STEPS_MAX)?);
    // Otherwise a refusal would name the keys of the flag's steps.
    let keys = Keys::One(Bytes::from(key.clone()));
    let need = Requirement::Keys(request.keyspace.as_str().into(), keys, Permission::Read);
    request.gateway.authorizer().authorize_one(&request.principal, &need)?;
    let steps = request.client()?.key_steps(&key).map_err(config_error_status)?;
    let steps = steps.at_level(request.config_level());
    let versions = steps.history(window.positions().end).await.map_err(config_error_status)?;
    let is_masked = request.is_masked(key.as_bytes());
    let to_json = |version: &KeyVersion| {
        let value = version.value.as_ref();
        json!({
            "number": version.number,
            "step": version.step.as_ref().map(step_to_json),
            "time": time_to_json(version.revision.map_or(0, |revision| revision.0)),
            "author": version.author,
            "definition": value.map(|value| definition_to_json(value, is_masked)),
            "value": value.map(|value| request.values.to_json(value, PREVIEW_BYTES, is_masked)),
        })
    };
    let (versions, cursors) = window.of_list(versions);
    Ok(json!({"versions": versions.iter().map(to_json).collect::<Vec<_>>(), "page": cursors}))
}

/// Toggles a flag, if it is still at revision `expected_revision`.
pub(super) async fn toggle(request: ConsoleRequest) -> Response {
    json_response(Box::pin(toggle_flag(&request)).await)
}

async fn toggle_flag(request: &ConsoleRequest) -> Result<Value, Status> {
    let (client, key, expected_revision) =
        (request.client()?, request.query.bytes("key"), request.number("seen")?);
    let key = str::from_utf8(&key).map_err(|_| Status::invalid_argument("the key is not UTF-8"))?;
    let steps = client.key_steps(key).map_err(config_error_status)?;
    let read = steps.read().await.map_err(config_error_status)?;
    let got = read.got();
    let entry = got
        .entry
        .as_ref()
        .filter(|entry| Some(entry.revision.0) == expected_revision && got.siblings.is_empty());
    let entry = entry.ok_or_else(|| conflict_error("The flag"))?;
    let (is_on, value) = toggle_definition(&entry.value)
        .ok_or_else(|| Status::invalid_argument("the key's value is not a valid flag"))?;
    let message = if is_on { "enabled in the console" } else { "disabled in the console" };
    match steps.write(&read, Some(value.into()), &request.author(), message).await {
        Err(ConfigError::Moved { .. }) => return Err(conflict_error("The flag")),
        written => written.map_err(config_error_status)?,
    };
    let effect =
        if is_on { "Its rules apply again." } else { "Applications now use their own default." };
    Ok(json!({"done": effect}))
}

/// Toggles `enabled` in a flag definition, keeping all other values as written. Returns the new state and the
/// new definition.
fn toggle_definition(definition: &[u8]) -> Option<(bool, String)> {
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
    fn values_are_shown_as_written_unless_they_are_secret() {
        let flag = br#"{"default":"a","type":"number","variants":{"a":10.50},
            "rules":[{"if":[{"attribute":"id","values":[9007199254740993]}],"serve":"a"}]}"#;
        let shown = &definition_to_json(flag, false)["flag"];
        assert_eq!(shown["variants"]["a"], "10.50");
        assert_eq!(shown["rules"][0]["if"][0]["values"][0], "9007199254740993");
        assert_eq!(definition_to_json(flag, true), json!({"enabled": true, "masked": true}));
    }

    #[test]
    fn toggling_preserves_number_precision() {
        let flag = r#"{"default":"a","type":"number","variants":{"a":1.10000000000000000001}}"#;
        let off = flag.replace(r#""type""#, r#""enabled":false,"type""#);
        assert_eq!(
            toggle_definition(format!("\u{feff}{flag}").as_bytes()),
            Some((false, off.clone()))
        );
        assert_eq!(toggle_definition(off.as_bytes()), Some((true, off.replace("false", "true"))));
        assert_eq!(toggle_definition(b"{}"), None);
    }
}
