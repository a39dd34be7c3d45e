//! The console's configuration endpoints: prefixes, their steps, the changes of a step or rollout, rollback
//! and abort.

use std::collections::{BTreeMap, BTreeSet};

use axum::response::Response;
use bytes::Bytes;
use quorate_client::config::{Change, Config, ConfigError, Plan, Rollout, StepInfo};
use quorate_client::secrets::MASK;
use quorate_documents::{LineChange, line_changes};
use quorate_types::chain;
use quorate_types::hex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use super::json::bytes_to_json;
use super::request::{
    ConsoleRequest, client_error_status, conflict_error, json_or_inline_error, json_response,
};

const PREFIXES_MAX: usize = 200;
const STEPS_MAX: usize = 100;
/// Maximum number of changed keys shown for one step.
const CHANGES_MAX: usize = 100;
/// For longer values only the size is shown, because the time to diff them is quadratic in the number of
/// lines.
const DIFF_LINES_MAX: usize = 1_000;
const DIFF_MAX_BYTES: usize = 64 << 10;

/// Allows one plan at a time, because a plan holds all values of its prefix in memory.
static PLANS: Semaphore = Semaphore::const_new(1);

/// Lists the prefixes of a keyspace that have configuration steps.
pub(super) async fn prefixes(request: ConsoleRequest) -> Response {
    let listed = async {
        let found =
            request.client()?.config_prefixes(PREFIXES_MAX).await.map_err(config_error_status)?;
        let names: Vec<&str> = found.iter().map(|prefix| prefix.as_str()).collect();
        Ok(json!({"prefixes": names}))
    };
    json_or_inline_error(listed.await)
}

/// Lists the steps of a prefix, with the changes made by step `step`. With `back`, shows instead the changes
/// that a rollback to that step would make. The response also has the prefix's rollout, instances and drift.
pub(super) async fn steps(request: ConsoleRequest) -> Response {
    json_or_inline_error(Box::pin(load_steps(&request)).await)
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
    let aborted = open_config(request)?.abort_rollout_if(request.number("id")?).await;
    let aborted =
        aborted.map_err(config_error_status)?.ok_or_else(|| conflict_error("The rollout"))?;
    Ok(json!({"done": format!("Aborted rollout {}.", aborted.id)}))
}

fn open_config(request: &ConsoleRequest) -> Result<Config, Status> {
    request.client()?.config(&request.query.text("prefix")).map_err(config_error_status)
}

async fn load_steps(request: &ConsoleRequest) -> Result<Value, Status> {
    let config = open_config(request)?;
    let steps = config.steps(STEPS_MAX).await.map_err(config_error_status)?;
    let chosen = request.number("step")?.or(steps.first().map(|last| last.number));
    let mut output =
        json!({"steps": steps.iter().map(step_to_json).collect::<Vec<_>>(), "step": chosen});
    let _permit = PLANS.acquire().await;
    output["status"] = match config.status().await {
        Ok(status) => {
            if let Some(rollout) = status.rollout.as_ref().filter(|it| it.is_running() && it.source.is_none())
   // It may have ended meanwhile.
   && let Ok((plan, author)) = config.staged_plan(rollout).await
            {
                let keys = plan.changes.len();
                let changes = masked_diff(request, &config, plan.changes).await?;
                output["staged"] = json!({"author": author, "keys": keys, "changes": changes});
            }
            status.to_json()
        }
        Err(error) => json!({"error": chain(&error)}),
    };
    let failed = config.failed_rollouts().await.map_err(config_error_status)?;
    output["failed"] = failed.iter().map(Rollout::to_json).collect();
    let Some(number) = chosen else {
        return Ok(output);
    };
    let changes = if request.query.bytes("back").is_empty() {
        config.changes_of(number, CHANGES_MAX).await.map_err(config_error_status)?
    } else {
        let plan = config
            .plan_back_with(chosen, false, restores_secrets(request))
            .await
            .map_err(config_error_status)?;
        let withheld = plan.withheld_secrets.iter().take(CHANGES_MAX);
        let withheld: Value = withheld.map(|key| bytes_to_json(key, usize::MAX)).collect();
        output["back"] =
            json!({"withheld": withheld, "seen": fingerprint(&plan), "keys": plan.changes.len()});
        plan.changes
    };
    output["changes"] = masked_diff(request, &config, changes).await?;
    Ok(output)
}

fn restores_secrets(request: &ConsoleRequest) -> bool {
    request.query.text("back") == "secrets"
}

async fn masked_diff(
    request: &ConsoleRequest,
    config: &Config,
    changes: BTreeMap<Bytes, Change>,
) -> Result<Value, Status> {
    let masked = changes
        .keys()
        .filter(|key| request.is_masked(&config.prefix().key(key)))
        .cloned()
        .collect();
    let compared = tokio::task::spawn_blocking(move || changes_to_json(&changes, &masked)).await;
    compared.map_err(|error| Status::internal(error.to_string()))
}

async fn apply_rollback(request: &ConsoleRequest) -> Result<Value, Status> {
    // Retention is set by the client that applies steps, so a rollback from the console drops none.
    let (config, to) = (open_config(request)?.keep_history(u64::MAX), request.number("step")?);
    if let Some(rollout) =
        config.rollout().await.map_err(config_error_status)?.filter(Rollout::is_running)
    {
        return Err(Status::aborted(format!(
            "Rollout {} is running; nothing was changed. Wait for it, or abort it.",
            rollout.id
        )));
    }
    let _permit = PLANS.acquire().await;
    let plan = config
        .plan_back_with(to, false, restores_secrets(request))
        .await
        .map_err(config_error_status)?;
    if fingerprint(&plan) != request.query.text("seen") {
        return Err(conflict_error("The configuration"));
    }
    if !plan.is_worth_a_step() {
        return Ok(json!({"done": "Nothing to change."}));
    }
    let user =
        request.gateway.authorizer().with_user(&request.principal, |user| user.name().to_owned());
    let (author, message) = (user.as_deref().unwrap_or("console"), request.query.text("message"));
    let applied =
        config.roll_back(&plan, to, author, &message).await.map_err(config_error_status)?;
    Ok(json!({"done": format!("Rolled back; recorded as step {}.", applied.step.number)}))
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

fn step_to_json(step: &StepInfo) -> Value {
    json!({
        "number": step.number,
        "kind": step.kind,
        "restored": step.restored,
        "author": step.author,
        "message": step.message,
        "time_ms": step.time_ms,
        "keys": step.added + step.changed + step.removed,
    })
}

fn changes_to_json(changes: &BTreeMap<Bytes, Change>, masked: &BTreeSet<Bytes>) -> Value {
    let to_json = |(key, change): (&Bytes, &Change)| {
        let texts = diffable_text(change.before()).zip(diffable_text(change.after()));
        let lines = texts.map(|(before, after)| {
            line_changes(before, after).iter().map(line_to_json).collect::<Value>()
        });
        let lines = if masked.contains(key) { Some(json!([["same", MASK]])) } else { lines };
        json!({
            "key": bytes_to_json(key, usize::MAX),
            "before_bytes": change.before().map(Bytes::len),
            "after_bytes": change.after().map(Bytes::len),
            "lines": lines,
        })
    };
    changes.iter().take(CHANGES_MAX).map(to_json).collect()
}

/// Returns a value as text, if it is UTF-8 and short enough to diff. A missing value is the empty string.
fn diffable_text(value: Option<&Bytes>) -> Option<&str> {
    let text = std::str::from_utf8(value.map_or(&[], |value| value)).ok();
    text.filter(|text| text.len() <= DIFF_MAX_BYTES && text.lines().count() <= DIFF_LINES_MAX)
}

fn line_to_json(line: &LineChange<'_>) -> Value {
    match line {
        LineChange::Same(text) => json!(["same", text]),
        LineChange::Gone(text) => json!(["gone", text]),
        LineChange::New(text) => json!(["new", text]),
        LineChange::Skipped(count) => json!(["skipped", count]),
    }
}

pub(super) fn config_error_status(error: ConfigError) -> Status {
    let code = match error {
        ConfigError::Client(error) => return client_error_status(error),
        ConfigError::Key { ref source, .. } => source.code(),
        ConfigError::Moved { .. } => Code::Aborted,
        ConfigError::NoStep { .. } => Code::NotFound,
        ConfigError::Damaged { .. } => Code::DataLoss,
        ConfigError::Invalid(_) | ConfigError::Spread { .. } | ConfigError::TooLarge { .. } => {
            Code::InvalidArgument
        }
    };
    Status::new(code, chain(&error))
}
