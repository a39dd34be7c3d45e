//! The console's configuration endpoints: prefixes, their status and steps, the history of a setting, rollback
//! and abort.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::response::Response;
use bytes::Bytes;
use quorate_client::config::{Config, Plan, Rollout, SettingVersion, StepInfo};
use quorate_cluster::access::keys::Keys;
use quorate_types::{Timestamp, format_duration, hex};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tonic::Status;

use super::changes::{PLANS, changes_to_json, changes_window};
use super::json::{PREVIEW_BYTES, key_to_json};
use super::paging::Window;
use super::request::{ConsoleRequest, config_error_status, conflict_error, json_response};

/// Maximum number of prefixes listed under one prefix.
const PREFIXES_MAX: usize = 10_000;
/// The number of steps, or of values of a setting or flag, on a page.
pub(super) const STEPS_MAX: usize = 50;

/// Lists the prefixes with steps that start with `prefix`, among those that the caller may read.
pub(super) async fn prefixes(request: ConsoleRequest) -> Response {
    request.respond_inline(Box::pin(load_prefixes(&request)).await)
}

/// Returns the rollouts, instances and drift of a prefix, as `quorate config status` does.
pub(super) async fn status(request: ConsoleRequest) -> Response {
    request.respond_inline(Box::pin(load_status(&request)).await)
}

/// Lists the steps of a prefix, with the changes made by step `step`. With `back`, shows instead the changes
/// that a rollback to that step would make. If `prefix` is the key of a setting, lists its values.
pub(super) async fn steps(request: ConsoleRequest) -> Response {
    request.respond_inline(Box::pin(load_steps(&request)).await)
}

/// Rolls back to step `step`, if the changes match the fingerprint `seen` that the page was given.
pub(super) async fn roll_back(request: ConsoleRequest) -> Response {
    json_response(Box::pin(apply_rollback(&request)).await)
}

/// Rolls back the rollout `id`, if it is still running.
pub(super) async fn abort(request: ConsoleRequest) -> Response {
    json_response(Box::pin(abort_rollout(&request)).await)
}

async fn abort_rollout(request: &ConsoleRequest) -> Result<Value, Status> {
    let aborted = request.config_to_change("prefix")?.abort_rollout_if(request.number("id")?).await;
    aborted.map_err(config_error_status)?.ok_or_else(|| conflict_error("The rollout"))?;
    Ok(json!({"done": "Its instances return to the applied version."}))
}

async fn load_prefixes(request: &ConsoleRequest) -> Result<Value, Status> {
    let (client, wanted) = (request.client()?, request.query.text("prefix"));
    let mut parents = BTreeSet::new();
    for keys in request.readable_keys(&request.keyspace) {
        if let Keys::Prefix(granted) = keys
            && let Ok(granted) = str::from_utf8(&granted)
        {
            if wanted.starts_with(granted) {
                parents.insert(wanted.clone());
            } else if granted.starts_with(&wanted) {
                parents.insert(granted.to_owned());
            }
        }
    }
    if parents.is_empty() {
        // The refusal names the missing permission.
        parents.insert(wanted);
    }
    let (mut names, mut is_cut) = (BTreeSet::new(), false);
    for parent in parents {
        let found =
            client.config_prefixes_under(&parent, PREFIXES_MAX, request.config_level()).await;
        let found = found.map_err(config_error_status)?;
        is_cut |= found.len() >= PREFIXES_MAX;
        for prefix in found {
            names.insert(prefix.as_str().to_owned());
        }
    }
    Ok(json!({"prefixes": names, "cut": is_cut}))
}

async fn load_status(request: &ConsoleRequest) -> Result<Value, Status> {
    let config = request.config("prefix")?;
    let _permit = PLANS.acquire().await;
    let status = config.status().await.map_err(config_error_status)?;
    let failed = config.failed_rollouts().await.map_err(config_error_status)?;
    let mut output = status.to_json();
    output["rollout"] = status.rollout.as_ref().map(rollout_to_json).into();
    output["failed"] = failed.iter().map(rollout_to_json).collect();
    output["may_write"] = request.may_write(Keys::Prefix(config.prefix().key(b""))).into();
    let staging = status.rollout.as_ref().filter(|it| it.is_running() && it.source.is_none());
    // It may have ended meanwhile.
    if let Some(rollout) = staging
        && let Ok((plan, author)) = config.staged_plan(rollout).await
    {
        let changes = plan_to_json(request, &config, plan, "staged").await?;
        output["staged"] = json!({"author": author, "changes": changes});
    }
    Ok(output)
}

fn rollout_to_json(rollout: &Rollout) -> Value {
    let mut object = rollout.to_json();
    object["time"] = Timestamp::from_millis(rollout.time_ms).to_rfc3339().into();
    object["bake"] = format_duration(Duration::from_millis(rollout.bake_ms)).into();
    object
}

async fn load_steps(request: &ConsoleRequest) -> Result<Value, Status> {
    let config = request.config("prefix")?;
    let window = Window::new(request, "steps", STEPS_MAX)?;
    let steps = config.steps(window.positions().end).await.map_err(config_error_status)?;
    let Some(last) = steps.first().map(|last| last.number) else {
        return Ok(json!({"steps": [], "setting": load_setting(request, &config, window).await?}));
    };
    let number = request.number("step")?.unwrap_or(last);
    let (steps, cursors) = window.of_list(steps);
    let steps: Vec<Value> = steps.iter().map(step_to_json).collect();
    let mut output = json!({"steps": steps, "page": cursors, "step": number});
    let _permit = PLANS.acquire().await;
    if request.query.bytes("back").is_empty() {
        let window = changes_window(request, "changes")?;
        let found = config.changes_within(number, window.positions()).await;
        let (changes, total) = found.map_err(config_error_status)?;
        let is_masked = |key: &Bytes| request.is_masked(&config.prefix().key(key));
        output["changes"] =
            changes_to_json(request, window.of_rest(changes), total, is_masked).await?;
    } else {
        let plan = plan_rollback(request, &config, Some(number)).await?;
        let withheld: Value = plan.withheld_secrets.iter().map(|key| key_to_json(key)).collect();
        output["back"] = json!({"withheld": withheld, "seen": fingerprint(&plan)});
        output["changes"] = plan_to_json(request, &config, plan, "changes").await?;
    }
    Ok(output)
}

/// Lists the values of the setting whose key is the prefix of `config`. Null if there is no such setting.
async fn load_setting(
    request: &ConsoleRequest,
    config: &Config,
    window: Window,
) -> Result<Value, Status> {
    let Some((enclosing, name)) = config.enclosing().await else {
        return Ok(Value::Null);
    };
    let versions = enclosing.setting_history(name.as_bytes(), window.positions().end).await;
    let versions = versions.map_err(config_error_status)?;
    if versions.is_empty() {
        return Ok(Value::Null);
    }
    let is_masked = request.is_masked(&enclosing.prefix().key(name.as_bytes()));
    let to_json = |version: &SettingVersion| {
        let value = version.value.as_ref();
        json!({
            "step": version.step.as_ref().map(step_to_json),
            "value": value.map(|value| request.values.to_json(value, PREVIEW_BYTES, is_masked)),
        })
    };
    let (versions, cursors) = window.of_list(versions);
    let versions: Vec<Value> = versions.iter().map(to_json).collect();
    let prefix = enclosing.prefix().as_str();
    Ok(json!({"prefix": prefix, "name": name, "versions": versions, "page": cursors}))
}

/// Formats the page of a plan's changes that the parameter `cursor` selects.
async fn plan_to_json(
    request: &ConsoleRequest,
    config: &Config,
    plan: Plan,
    cursor: &str,
) -> Result<Value, Status> {
    let total = plan.changes.len();
    let page = changes_window(request, cursor)?.of_list(plan.changes);
    let is_masked = |key: &Bytes| request.is_masked(&config.prefix().key(key));
    changes_to_json(request, page, total, is_masked).await
}

async fn plan_rollback(
    request: &ConsoleRequest,
    config: &Config,
    to: Option<u64>,
) -> Result<Plan, Status> {
    let restores_secrets = request.query.text("back") == "secrets";
    config.plan_back_with(to, false, restores_secrets).await.map_err(config_error_status)
}

async fn apply_rollback(request: &ConsoleRequest) -> Result<Value, Status> {
    // Retention is set by the client that applies steps, so a rollback from the console drops none.
    let (config, to) =
        (request.config_to_change("prefix")?.keep_history(u64::MAX), request.number("step")?);
    if let Some(rollout) =
        config.rollout().await.map_err(config_error_status)?.filter(Rollout::is_running)
    {
        let id = rollout.id;
        return Err(Status::aborted(format!("Rollout {id} is running. Wait for it, or abort it.")));
    }
    let _permit = PLANS.acquire().await;
    let plan = plan_rollback(request, &config, to).await?;
    if fingerprint(&plan) != request.query.text("seen") {
        return Err(conflict_error("The configuration"));
    }
    if !plan.is_worth_a_step() {
        return Ok(json!({"done": "Nothing had to change."}));
    }
    let (author, message) = (request.author(), request.query.text("message"));
    let applied =
        config.roll_back(&plan, to, &author, &message).await.map_err(config_error_status)?;
    Ok(json!({"done": format!("Recorded as step {}.", applied.step.number)}))
}

/// Returns a hash that is equal for plans that make the same changes.
fn fingerprint(plan: &Plan) -> String {
    let mut hash = Sha256::new();
    for (key, change) in &plan.changes {
        for part in [Some(key), change.before(), change.after()] {
            hash.update(part.map(Sha256::digest).unwrap_or_default());
        }
    }
    hex::encode(&hash.finalize())
}

pub(super) fn step_to_json(step: &StepInfo) -> Value {
    json!({
        "number": step.number,
        "kind": step.kind,
        "restored": step.restored,
        "author": step.author,
        "message": step.message,
        "time": Timestamp::from_millis(step.time_ms).to_rfc3339(),
        "keys": step.added + step.changed + step.removed,
    })
}
