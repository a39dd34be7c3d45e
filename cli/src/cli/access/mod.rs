//! Access control commands: `quorate auth`, `user`, `role`, `token` and `login`. The names follow etcdctl.
//!
//! `cert` creates certificates, and `audit` verifies the audit log.

pub(super) mod audit;
pub(super) mod auth;
pub(super) mod cert;
pub(super) mod login;
pub(super) mod password;
pub(super) mod role;
pub(super) mod token;
pub(super) mod user;

use quorate_cluster::access::keys::Keys;
use quorate_proto::v1;
use quorate_proto::v1::change_access_request::Change;
use serde_json::{Value, json};

use super::all_nodes::AllNodesArgs;
use super::error::CliError;
use super::exit::Exit;
use super::global::Session;

/// Fetches users and roles as known to the responding node.
async fn access(session: &mut Session) -> Result<v1::ShowAccessResponse, CliError> {
    let response = session.client.admin().access().await?;
    session.output.admin_receipt(response.receipt);
    Ok(response)
}

/// Applies a change and prints the result as text or JSON.
async fn change(
    session: &mut Session,
    change: Change,
    message: &str,
    object: Value,
) -> Result<(), CliError> {
    session.client.admin().change_access(change).await?;
    session.output.text_or_json(message, &object)
}

/// Like [`change`], for a change that takes access away.
async fn restrict(
    session: &mut Session,
    wait: &AllNodesArgs,
    change: Change,
    message: &str,
    object: Value,
) -> Result<(), CliError> {
    wait.admin(&session.client).change_access(change).await?;
    session.output.text_or_json(message, &object)
}

/// The error for an item that does not exist or is not visible to the caller.
fn not_found_error(kind: &str, name: &str) -> CliError {
    CliError::refused(
        Exit::NotFound,
        format!("no {kind} {name}"),
        format!("`quorate {kind} list` shows those visible to you"),
    )
}

/// Formats a grant's prefix, or describes the single key or key range granted through the etcd API.
fn format_prefix(grant: &v1::Grant) -> String {
    match Keys::from_grant(grant) {
        Keys::Prefix(prefix) => String::from_utf8_lossy(&prefix).into_owned(),
        keys @ (Keys::One(_) | Keys::Interval(..)) => format!("({keys})"),
    }
}

fn permission_names(grant: &v1::Grant) -> Vec<&'static str> {
    let permissions = grant.permissions().map(|permission| match permission {
        v1::Permission::Read => "read",
        v1::Permission::Write => "write",
        v1::Permission::Admin => "admin",
        v1::Permission::Unspecified => "unknown",
    });
    permissions.collect()
}

fn grant_json(grant: &v1::Grant) -> Value {
    let mut object = json!({"keyspace": grant.keyspace, "permissions": permission_names(grant)});
    let first = json!(String::from_utf8_lossy(&grant.prefix));
    match &grant.end {
        None => object["prefix"] = first,
        Some(end) => {
            object["start"] = first;
            object["end"] = json!(String::from_utf8_lossy(end));
        }
    }
    object
}
