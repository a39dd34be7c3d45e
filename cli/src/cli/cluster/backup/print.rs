//! Output of `quorate backup`.

use quorate_backup::restore::{Plan, TargetState};
use quorate_backup::{Archive, Backup, BackupError, BackupListing, BackupResult};
use quorate_types::Timestamp;
use serde_json::{Value, json};

use crate::cli::error::CliError;
use crate::cli::output::Output;
use crate::cli::output::table::{bytes, table};

/// Formats a revision as a time that `--at` accepts.
fn format_time(revision: u64) -> String {
    Timestamp(revision).to_rfc3339()
}

fn as_json(backup: &Backup) -> Value {
    let Backup { id, last, catalog } = backup;
    let keyspaces = catalog.keyspaces.iter().map(|keyspace| {
        let options = keyspace.options.clone().unwrap_or_default();
        let keys = last.digests.get(&keyspace.incarnation).map(|it| it.keys);
        json!({"name": keyspace.name, "mode": options.mode, "conflict": options.conflict, "keys": keys})
    });
    let spans = last
        .spans
        .iter()
        .map(|span| json!({"from": format_time(span.from), "through": format_time(span.through)}));
    json!({
        "id": id,
        "state": "whole",
        "problem": backup.known_problem(),
        "cluster": catalog.cluster,
        "cluster_id": format!("{:016x}", catalog.cluster_id),
        "revision": last.through,
        "spans": spans.collect::<Value>(),
        "versions": last.rows,
        "bytes": last.bytes,
        "keyspaces": keyspaces.collect::<Value>(),
        "left_out": last.left_out,
    })
}

pub(super) fn saved(
    BackupResult { backup, previous: before }: &BackupResult,
    archive: &Archive,
    output: &mut Output,
) -> Result<(), CliError> {
    let (last, earlier) = (&backup.last, before.clone().unwrap_or_default());
    last.left_out.iter().for_each(|item| output.notice(&format!("not included: {item}")));
    let text = format!(
        "saved {} keyspace(s) as of {} to {}/{}: {} {}key version(s), {}",
        backup.catalog.keyspaces.len(),
        format_time(last.through),
        archive.url(),
        backup.id,
        last.rows - earlier.rows,
        if before.is_some() { "more " } else { "" },
        bytes(last.bytes - earlier.bytes),
    );
    output.text_or_json(text, &as_json(backup))
}

pub(super) fn list(listed: Vec<BackupListing>, output: &mut Output) -> Result<(), CliError> {
    let (mut rows, mut objects) = (Vec::new(), Vec::new());
    for (id, found) in listed {
        match found {
            Ok(Some(backup)) => {
                objects.push(as_json(&backup));
                if let Some(problem) = backup.known_problem() {
                    output.notice(&format!("{id}: {problem}"));
                }
                let Backup { last, catalog, .. } = backup;
                rows.push([
                    id,
                    format_time(last.through),
                    catalog.keyspaces.len().to_string(),
                    last.rows.to_string(),
                    bytes(last.bytes),
                    format!("{} ({:016x})", catalog.cluster, catalog.cluster_id),
                ]);
            }
            Ok(None) => {
                output.notice(&format!("{id} is unfinished"));
                objects.push(json!({"id": id, "state": "unfinished"}));
            }
            Err(error @ BackupError::Corrupt { .. }) => {
                output.notice(&error.to_string());
                objects.push(json!({"id": id, "state": "damaged", "problem": error.to_string()}));
            }
            Err(error) => return Err(error.into()),
        }
    }
    output.text_or_json(
        table(&["id", "last moment", "keyspaces", "versions", "size", "cluster"], rows),
        &json!({"backups": objects}),
    )
}

pub(super) fn describe(backup: &Backup, output: &mut Output) -> Result<(), CliError> {
    let Backup { id, last, catalog } = backup;
    let names: Vec<&str> = catalog.keyspaces.iter().map(|keyspace| &*keyspace.name).collect();
    let mut lines = vec![
        format!(
            "backup {id} of cluster {}: {} key version(s), {}",
            catalog.cluster,
            last.rows,
            bytes(last.bytes)
        ),
        format!("keyspaces: {}", names.join(", ")),
    ];
    lines.extend(last.spans.iter().map(|span| match span.through - span.from {
        0 => format!("restores {}", format_time(span.from)),
        _ => format!(
            "restores any point in time from {} to {}",
            format_time(span.from),
            format_time(span.through)
        ),
    }));
    lines.extend(last.left_out.iter().map(|item| format!("not included: {item}")));
    lines.extend(backup.known_problem().map(|it| format!("warning: {it}")));
    output.text_or_json(lines.join("\n"), &as_json(backup))
}

/// `users` is the number of users added, or `None` for a dry run.
pub(super) fn restored(
    plan: &Plan<'_>,
    users: Option<u32>,
    output: &mut Output,
) -> Result<(), CliError> {
    let verb = if users.is_some() { "restored" } else { "would restore" };
    let mut lines = vec![format!("{verb} {} from backup {}", plan.at().to_rfc3339(), plan.id)];
    let mut keyspaces = Vec::new();
    for planned in &plan.keyspaces {
        let (name, rows) = (&planned.keyspace.name, planned.rows);
        let step = match planned.target {
            TargetState::New => "is created",
            TargetState::Empty => "replaces an empty keyspace",
            TargetState::Interrupted => "replaces an interrupted restore",
            TargetState::Done => "is already restored and is left unchanged",
        };
        let keys = planned.keys().map(|keys| format!("{keys} key(s) in ")).unwrap_or_default();
        let as_of = if planned.as_of == plan.at() {
            String::new()
        } else {
            format!(", as of {}", planned.as_of.to_rfc3339())
        };
        lines.push(format!("{name} {step}: {keys}{rows} version(s){as_of}"));
        keyspaces.push(json!({
            "name": name,
            "from": planned.from, "missing_secret_keys": planned.missing_secret_keys,
            "exists": planned.target != TargetState::New,
            "keys": planned.keys(),
            "versions": rows,
            "revision": planned.as_of,
        }));
    }
    lines.extend(
        users
            .filter(|users| *users > 0)
            .map(|users| format!("{users} user(s) with their roles and access tokens")),
    );
    if plan.enables_access_control {
        let state = if users.is_some() { "is now" } else { "would be" };
        lines.push(format!("access control {state} enabled, as in the source"));
    }
    output.text_or_json(
        lines.join("\n"),
        &json!({"id": plan.id, "revision": plan.at(), "keyspaces": keyspaces, "users": users, "enables_access_control": plan.enables_access_control}),
    )
}
