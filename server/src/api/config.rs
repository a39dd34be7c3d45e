//! `/v1/config`: all values under a prefix as one JSON object.

use std::collections::BTreeMap;

use axum::response::Response;
use quorate_client::config::{ConfigPrefix, empty_layers, merge_layers};
use quorate_gateway::GatewayError;
use quorate_proto::v1;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use super::error::ApiError;
use super::request::ApiRequest;
use super::response::{set_header, tagged_json};

/// Maximum size of the entries under the prefix.
const DOCUMENT_MAX_BYTES: usize = 8 << 20;
/// Maximum number of layers.
const LAYERS_MAX: usize = 16;

/// Returns the values by their keys relative to the prefix, from one snapshot.
pub(super) async fn get(request: ApiRequest) -> Result<Response, ApiError> {
    request.allow_parameters(&["keyspace", "level", "timeout", "layers"])?;
    let path = request.path_after("/v1/config/");
    let path = str::from_utf8(&path).map_err(|error| ApiError::invalid("prefix", error))?;
    let prefix = ConfigPrefix::new(path).map_err(GatewayError::from)?;
    let layers = request.query.text("layers");
    let layers: Vec<_> = layers.split_terminator(',').map(str::to_owned).collect();
    if layers.len() > LAYERS_MAX {
        return Err(ApiError::invalid("layers", format!("at most {LAYERS_MAX} are allowed")));
    }
    let scan = v1::ScanRequest {
        keyspace: request.keyspace()?,
        prefix: prefix.key(b""),
        consistency: Some(request.consistency()?),
        ..v1::ScanRequest::default()
    };
    let found = request.scan_all(scan, DOCUMENT_MAX_BYTES).await?;

    // The tag covers versions, not values: proxies log tags, and a hash would let a reader guess a secret.
    let mut version = Sha256::new();
    let catalog = request.gateway.node().catalog();
    let keyspace = catalog.keyspace(&request.keyspace()?);
    let is_typed = keyspace.is_some_and(|keyspace| keyspace.options.conflict.is_typed());
    let mut values = BTreeMap::new();
    for entry in found.entries {
        if let Some(key) = prefix.relative(&entry.key) {
            version.update(format!("{key:?} {} {}\n", entry.revision, entry.dot));
            if is_typed {
                // A merged value has no single version, and is never secret.
                version.update(&entry.value);
            }
            values.insert(key, entry.value);
        }
    }
    let empty = empty_layers(&values, &layers)
        .into_iter()
        .map(|layer| layer.as_bytes().escape_ascii().to_string());
    let empty = Vec::from_iter(empty).join(",");
    let values = merge_layers(&values, &layers);
    let mut document = Map::new();
    for (key, value) in &values {
        let (Ok(name), Ok(text)) = (str::from_utf8(key), str::from_utf8(value)) else {
            let problem = format!(
                "`{}` or its value is not UTF-8; list the prefix with /v1/kv",
                key.escape_ascii()
            );
            return Err(ApiError::invalid("prefix", problem));
        };
        document.insert(name.to_owned(), text.into());
    }
    let json = Value::Object(document).to_string();
    let mut response = tagged_json(&request, found.receipt.as_ref(), version, json);
    if !empty.is_empty() {
        set_header(response.headers_mut(), "quorate-empty-layers", empty);
    }
    Ok(response)
}
