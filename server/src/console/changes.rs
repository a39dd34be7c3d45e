//! The console's view of changes to settings: one page of line diffs, and the comparison of two configurations.

use axum::response::Response;
use bytes::Bytes;
use quorate_client::config::{Change, ComparedSide, Comparison, empty_layer_warning};
use quorate_documents::LineChange;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tonic::Status;

use super::json::{PREVIEW_BYTES, Values, key_to_json};
use super::paging::Window;
use super::request::{ConsoleRequest, client_error_status, config_error_status};

/// The number of changed keys on a page.
const CHANGES_MAX: usize = 100;
/// Longer values are not compared, because the time is quadratic in the number of lines.
const DIFF_LINES_MAX: usize = 2_000;
const DIFF_MAX_BYTES: usize = 128 << 10;

/// Allows one plan or comparison at a time, because it holds all values of its prefix in memory.
pub(super) static PLANS: Semaphore = Semaphore::const_new(1);

/// The page of changes at the offset in the parameter `name`.
pub(super) fn changes_window(request: &ConsoleRequest, name: &str) -> Result<Window, Status> {
    Window::new(request, name, CHANGES_MAX)
}

/// Formats a page of changes and its cursors. `total` counts the changes of all pages.
pub(super) async fn changes_to_json(
    request: &ConsoleRequest,
    (page, mut cursors): (Vec<(Bytes, Change)>, Value),
    total: usize,
    is_masked: impl Fn(&Bytes) -> bool,
) -> Result<Value, Status> {
    let masks: Vec<bool> = page.iter().map(|(key, _)| is_masked(key)).collect();
    let values = request.values.clone();
    let compared = tokio::task::spawn_blocking(move || {
        let changes = page.iter().zip(masks);
        let changes = changes.map(|((key, it), masked)| change_to_json(&values, key, it, masked));
        changes.collect::<Value>()
    });
    let list = compared.await.map_err(|error| Status::internal(error.to_string()))?;
    cursors["total"] = total.into();
    Ok(json!({"list": list, "page": cursors}))
}

fn change_to_json(values: &Values, key: &[u8], change: &Change, is_masked: bool) -> Value {
    let sides = [change.before(), change.after()];
    let [before, after] =
        sides.map(|side| side.map(|value| values.to_json(value, PREVIEW_BYTES, is_masked)));
    let mut object = json!({"key": key_to_json(key), "before": before, "after": after});
    let is_too_long = |value: &Bytes| {
        value.len() > DIFF_MAX_BYTES || value.split(|byte| *byte == b'\n').count() > DIFF_LINES_MAX
    };
    if is_masked {
        object["note"] = "a secret".into();
    } else if sides.into_iter().flatten().any(is_too_long) {
        let kib = DIFF_MAX_BYTES >> 10;
        object["note"] =
            format!("not compared: the limits are {DIFF_LINES_MAX} lines and {kib} KiB").into();
    } else {
        match change.lines() {
            Ok(lines) => object["lines"] = lines.iter().map(line_to_json).collect(),
            Err(note) => object["note"] = note.into(),
        }
    }
    object
}

fn line_to_json(line: &LineChange<'_>) -> Value {
    match line {
        LineChange::Same(text) => json!(["same", text]),
        LineChange::Gone(text) => json!(["gone", text]),
        LineChange::New(text) => json!(["new", text]),
        LineChange::Skipped(count) => json!(["skipped", count]),
    }
}

/// Compares `prefix`, `layers` and `step` with `to`, `to_layers` and `to_step`, as `quorate config diff` does.
pub(super) async fn compare(request: ConsoleRequest) -> Response {
    request.respond_inline(Box::pin(load_comparison(&request)).await)
}

async fn load_comparison(request: &ConsoleRequest) -> Result<Value, Status> {
    let layers_in = |name: &str| -> Vec<String> {
        let text = request.query.text(name);
        text.split(',').map(str::trim).filter(|it| !it.is_empty()).map(str::to_owned).collect()
    };
    let to_prefix = if request.query.bytes("to").is_empty() { "prefix" } else { "to" };
    let from = ComparedSide {
        config: request.config("prefix")?,
        step: request.number("step")?,
        layers: layers_in("layers"),
    };
    let to = ComparedSide {
        config: request.config(to_prefix)?,
        step: request.number("to_step")?,
        layers: layers_in("to_layers"),
    };
    let _permit = PLANS.acquire().await;
    let secrets = request.client()?.secrets().await.map_err(client_error_status)?;
    let Comparison { changes, same, secret_names, empty_layers, empty_prefix, .. } =
        Comparison::read(from, to, &secrets).await.map_err(config_error_status)?;
    if let Some(prefix) = empty_prefix {
        return Err(Status::not_found(format!("no keys under {:?}", prefix.as_str())));
    }
    let total = changes.len();
    let page = changes_window(request, "changes")?.of_list(changes);
    let changes = changes_to_json(request, page, total, |name| secret_names.contains(name)).await?;
    let warnings: Vec<String> = empty_layers.iter().map(|it| empty_layer_warning(it)).collect();
    Ok(json!({"changes": changes, "same": same, "warnings": warnings}))
}
