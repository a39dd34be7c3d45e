//! The console's feature flag endpoints: listing definitions and toggling a flag.

use std::collections::BTreeMap;

use axum::response::Response;
use quorate_client::config::{ConfigError, RESERVED};
use quorate_client::flags::Flag;
use quorate_documents::text_of;
use quorate_proto::v1;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use tonic::Status;

use super::configuration::config_error_status;
use super::json::{bytes_to_json, receipt_to_json};
use super::keys::{next_page_token, scan};
use super::request::{ConsoleRequest, conflict_error, json_or_inline_error, json_response};

/// Maximum size of a flag that the page shows. Parsing takes about a hundred times as much memory.
const FLAG_DISPLAY_MAX_BYTES: usize = 256 << 10;

/// Lists one page of the flags under a prefix.
pub(super) async fn flags(request: ConsoleRequest) -> Response {
    json_or_inline_error(scan(&request, "").await.map(|page| {
        let flags = page.entries.iter().filter(|entry| !entry.key.starts_with(RESERVED.as_bytes()));
        json!({
            "flags": flags.map(flag_to_json).collect::<Vec<_>>(),
            "next": next_page_token(&page),
            "receipt": page.receipt.as_ref().map(receipt_to_json),
        })
    }))
}

fn flag_to_json(entry: &v1::KeyValue) -> Value {
    let mut output =
        json!({"key": bytes_to_json(&entry.key, usize::MAX), "revision": entry.revision});
    if entry.value.len() > FLAG_DISPLAY_MAX_BYTES {
        output["problem"] =
            format!("too large to display: the limit is {FLAG_DISPLAY_MAX_BYTES} bytes").into();
        return output;
    }
    match Flag::parse(&entry.value) {
        Ok(flag) => output["flag"] = json!(flag),
        Err(error) => output["problem"] = error.to_string().into(),
    }
    output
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
    let user =
        request.gateway.authorizer().with_user(&request.principal, |user| user.name().to_owned());
    let message = if is_on { "enabled in the console" } else { "disabled in the console" };
    match steps
        .write(&read, Some(value.into()), user.as_deref().unwrap_or("console"), message)
        .await
    {
        Err(ConfigError::Moved { .. }) => return Err(conflict_error("The flag")),
        written => written.map_err(config_error_status)?,
    };
    Ok(json!({"done": if is_on { "The flag is enabled." } else { "The flag is disabled." }}))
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
