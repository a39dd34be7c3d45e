//! `quorate role`: manages roles and their permissions.

use clap::{Args, Subcommand, ValueEnum};
use quorate_proto::v1;
use quorate_proto::v1::change_access_request::{Change, RoleGrant};
use serde_json::{Value, json};

use super::{
    access, change, format_prefix, grant_json, not_found_error, permission_names, restrict,
};
use crate::cli::all_nodes::AllNodesArgs;
use crate::cli::confirm::ConfirmArgs;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::output::table::table;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum RoleCommand {
    /// Create a role with no permissions
    #[command(alias = "create", after_help = "Example:\n  quorate role add app-writer")]
    Add {
        /// Role name: up to 64 letters, digits, `-`, `.`, `_`, `:` and `@`
        name: String,
    },
    /// List all roles
    #[command(after_help = "Example:\n  quorate role list")]
    List,
    /// Show a role's permissions
    #[command(alias = "get", after_help = "Example:\n  quorate role describe app-writer")]
    Describe {
        /// Role name
        name: String,
    },
    /// Delete a role and revoke it from all users
    #[command(
        aliases = ["delete", "drop"],
        after_help = "Example:
  quorate role remove app-writer

On a terminal, asks for confirmation unless --yes is given."
    )]
    Remove {
        /// Role name
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        wait: AllNodesArgs,
    },
    /// Grant a role permissions on a key prefix
    #[command(after_help = "Example:
  quorate role grant app-writer --keyspace orders --prefix app/ read,write
  quorate role grant auditor --all-keyspaces read

`read` allows reading keys, values and history, and watching. `write` allows puts, deletes and
leases. `admin` allows managing the keyspace and its options; if granted on all keys of all
keyspaces, it also allows managing nodes, users and roles. No permission implies another.")]
    Grant(GrantArgs),
    /// Revoke permissions from a role
    #[command(after_help = "Example:
  quorate role revoke app-writer --keyspace orders --prefix app/ write

The keyspace and prefix must match a grant shown by `quorate role describe`.")]
    Revoke {
        #[command(flatten)]
        args: GrantArgs,
        #[command(flatten)]
        wait: AllNodesArgs,
    },
}

#[derive(Args, Debug)]
pub(in crate::cli) struct GrantArgs {
    /// Role name
    role: String,
    /// Comma-separated permissions
    #[arg(value_name = "PERMISSION,…", value_delimiter = ',', required = true)]
    permissions: Vec<Permission>,
    /// Key prefix that the permissions apply to [default: all keys]
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,
    /// Apply to all keyspaces, including those created later
    #[arg(long)]
    all_keyspaces: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Permission {
    /// Read keys
    Read,
    /// Write keys
    Write,
    /// Manage keyspaces
    Admin,
}

impl GrantArgs {
    fn grant(self, keyspace: &str) -> RoleGrant {
        let permissions = self.permissions.into_iter().map(|permission| match permission {
            Permission::Read => v1::Permission::Read as i32,
            Permission::Write => v1::Permission::Write as i32,
            Permission::Admin => v1::Permission::Admin as i32,
        });
        let grant = v1::Grant {
            keyspace: if self.all_keyspaces { "*".to_owned() } else { keyspace.to_owned() },
            prefix: self.prefix.into_bytes().into(),
            permissions: permissions.collect(),
            end: None,
        };
        RoleGrant { role: self.role, grant: Some(grant) }
    }
}

pub(in crate::cli) async fn run(
    command: RoleCommand,
    mut session: Session,
) -> Result<(), CliError> {
    let keyspace = session.client.keyspace_name().to_owned();
    match command {
        RoleCommand::Add { name } => {
            let object = json!({"name": name, "added": true});
            let message = format!("added {name}");
            change(&mut session, Change::AddRole(name), &message, object).await?;
        }
        RoleCommand::List => list(&mut session).await?,
        RoleCommand::Describe { name } => describe(&name, &mut session).await?,
        RoleCommand::Remove { name, confirm, wait } => {
            let question = format!("Remove role {name} and revoke it from all users?");
            if !confirm.confirm(&session.output, &question)? {
                return Ok(());
            }
            let object = json!({"name": name, "removed": true});
            let message = format!("removed {name}");
            restrict(&mut session, &wait, Change::RemoveRole(name), &message, object).await?;
        }
        RoleCommand::Grant(args) => {
            let role_grant = args.grant(&keyspace);
            let (message, object) = describe_change(&role_grant, "has", "granted");
            change(&mut session, Change::Grant(role_grant), &message, object).await?;
        }
        RoleCommand::Revoke { args, wait } => {
            let role_grant = args.grant(&keyspace);
            let (message, object) = describe_change(&role_grant, "no longer has", "revoked");
            restrict(&mut session, &wait, Change::Revoke(role_grant), &message, object).await?;
        }
    }
    session.output.flush()
}

fn describe_change(role_grant: &RoleGrant, verb: &str, json_key: &str) -> (String, Value) {
    let grant = role_grant.grant.clone().unwrap_or_default();
    let mut object = grant_json(&grant);
    object["role"] = json!(role_grant.role);
    object[json_key] = json!(true);
    let keys = match &*format_prefix(&grant) {
        "" => "all keys".to_owned(),
        prefix => format!("prefix {prefix}"),
    };
    let keyspace = match &*grant.keyspace {
        "*" => "all keyspaces".to_owned(),
        name => format!("keyspace {name}"),
    };
    let permissions = permission_names(&grant).join(", ");
    let message = format!("{} {verb} {permissions} for {keys} in {keyspace}", role_grant.role);
    (message, object)
}

fn as_json(role: &v1::AccessRole) -> Value {
    let grants: Vec<_> = role.grants.iter().map(grant_json).collect();
    json!({"name": role.name, "grants": grants})
}

async fn list(session: &mut Session) -> Result<(), CliError> {
    let response = access(session).await?;
    let output = &mut session.output;
    if output.is_json() {
        let roles: Vec<_> = response.roles.iter().map(as_json).collect();
        return output.json(&json!({"roles": roles}));
    }
    let rows = response.roles.iter().map(|role| {
        let has_role = |user: &&v1::AccessUser| user.roles.contains(&role.name);
        let users = response.users.iter().filter(has_role).count();
        [role.name.clone(), role.grants.len().to_string(), users.to_string()]
    });
    output.line(table(&["name", "grants", "users"], rows))
}

async fn describe(name: &str, session: &mut Session) -> Result<(), CliError> {
    let response = access(session).await?;
    let role = response.roles.iter().find(|role| role.name == name);
    let role = role.ok_or_else(|| not_found_error("role", name))?;
    let output = &mut session.output;
    if output.is_json() {
        return output.json(&as_json(role));
    }
    let rows = role.grants.iter().map(|grant| {
        [grant.keyspace.clone(), format_prefix(grant), permission_names(grant).join(",")]
    });
    output.line(table(&["keyspace", "prefix", "permissions"], rows))
}
