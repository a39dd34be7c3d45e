//! The console's configuration endpoints: prefixes, their steps, the changes of a step, and rollback.

use std::collections::BTreeMap;

use axum::response::Response;
use bytes::Bytes;
use quorate_client::config::{Change, Config, ConfigError, Plan, StepInfo};
use quorate_documents::{LineChange, line_changes};
use quorate_types::chain;
use quorate_types::hex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use super::question::{Question, answer, answer_or_why, failed, overtaken};
use super::shown::bytes_shown;

const PREFIXES_MAX: usize = 200;
const STEPS_MAX: usize = 100;
/// Maximum number of changed keys shown for one step.
const CHANGES_MAX: usize = 100;
/// For longer values only the size is shown, because the time to diff them is quadratic in the number of
/// lines.
const COMPARED_LINES_MAX: usize = 1_000;
const COMPARED_MAX_BYTES: usize = 64 << 10;

/// Allows one plan at a time, because a plan holds all values of its prefix in memory.
static PLANS: Semaphore = Semaphore::const_new(1);

/// Lists the prefixes of a keyspace that have configuration steps.
pub(super) async fn prefixes(question: Question) -> Response {
    let listed = async {
        let found = question
            .client()?
            .config_prefixes(PREFIXES_MAX)
            .await
            .map_err(refused)?;
        let names: Vec<&str> = found.iter().map(|prefix| prefix.as_str()).collect();
        Ok(json!({"prefixes": names}))
    };
    answer_or_why(listed.await)
}

/// Lists the steps of a prefix, with the changes made by step `step`. With `back`, shows instead the changes
/// that a rollback to that step would make.
pub(super) async fn steps(question: Question) -> Response {
    answer_or_why(Box::pin(look(&question)).await)
}

/// Rolls back to step `step`, if the changes match the fingerprint `seen` that the page was given.
pub(super) async fn roll_back(question: Question) -> Response {
    answer(Box::pin(go_back(&question)).await)
}

fn config_of(question: &Question) -> Result<Config, Status> {
    question
        .client()?
        .config(&question.query.text("prefix"))
        .map_err(refused)
}

async fn look(question: &Question) -> Result<Value, Status> {
    let config = config_of(question)?;
    let steps = config.steps(STEPS_MAX).await.map_err(refused)?;
    let chosen = question
        .number("step")?
        .or(steps.first().map(|last| last.number));
    let mut shown =
        json!({"steps": steps.iter().map(step_shown).collect::<Vec<_>>(), "step": chosen});
    let Some(number) = chosen else {
        return Ok(shown);
    };
    let _alone = PLANS.acquire().await;
    let changes = if question.query.bytes("back").is_empty() {
        config
            .changes_of(number, CHANGES_MAX)
            .await
            .map_err(refused)?
    } else {
        let plan = config.plan_back(chosen, false).await.map_err(refused)?;
        shown["back"] = json!({"seen": fingerprint(&plan), "keys": plan.changes.len()});
        plan.changes
    };
    let compared = tokio::task::spawn_blocking(move || changes_shown(&changes)).await;
    shown["changes"] = compared.map_err(|error| Status::internal(error.to_string()))?;
    Ok(shown)
}

async fn go_back(question: &Question) -> Result<Value, Status> {
    // Retention is set by the client that applies steps, so a rollback from the console drops none.
    let (config, to) = (
        config_of(question)?.keep_history(u64::MAX),
        question.number("step")?,
    );
    let _alone = PLANS.acquire().await;
    let plan = config.plan_back(to, false).await.map_err(refused)?;
    if fingerprint(&plan) != question.query.text("seen") {
        return Err(overtaken("The configuration"));
    }
    let user = question
        .gateway
        .of_user(&question.asker, |user| user.name().to_owned());
    let (author, message) = (
        user.as_deref().unwrap_or("console"),
        question.query.text("message"),
    );
    let made = config
        .roll_back(&plan, to, author, &message)
        .await
        .map_err(refused)?;
    Ok(json!({"done": format!("Rolled back; recorded as step {}.", made.step.number)}))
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

fn step_shown(step: &StepInfo) -> Value {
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

fn changes_shown(changes: &BTreeMap<Bytes, Change>) -> Value {
    let shown = |(key, change): (&Bytes, &Change)| {
        let texts = comparable(change.before()).zip(comparable(change.after()));
        let lines = texts.map(|(before, after)| {
            line_changes(before, after)
                .iter()
                .map(line_shown)
                .collect::<Value>()
        });
        json!({
            "key": bytes_shown(key, usize::MAX),
            "before_bytes": change.before().map(Bytes::len),
            "after_bytes": change.after().map(Bytes::len),
            "lines": lines,
        })
    };
    changes.iter().take(CHANGES_MAX).map(shown).collect()
}

/// Returns a value as text, if it is UTF-8 and short enough to diff. A missing value is the empty string.
fn comparable(value: Option<&Bytes>) -> Option<&str> {
    let text = std::str::from_utf8(value.map_or(&[], |value| value)).ok();
    text.filter(|text| {
        text.len() <= COMPARED_MAX_BYTES && text.lines().count() <= COMPARED_LINES_MAX
    })
}

fn line_shown(line: &LineChange<'_>) -> Value {
    match line {
        LineChange::Same(text) => json!(["same", text]),
        LineChange::Gone(text) => json!(["gone", text]),
        LineChange::New(text) => json!(["new", text]),
        LineChange::Skipped(count) => json!(["skipped", count]),
    }
}

fn refused(error: ConfigError) -> Status {
    let code = match error {
        ConfigError::Client(error) => return failed(error),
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
