//! `quorate user`: manages users and their roles.

use clap::{Args, Subcommand};
use quorate_proto::v1::change_access_request::{AddUser, Change, SetLimits, SetPassword, UserRole};
use quorate_proto::v1::{AccessUser, UserLimits};
use serde_json::{Value, json};

use super::password::PasswordArgs;
use super::{
    access, change, format_prefix, grant_json, not_found_error, permission_names, restrict,
};
use crate::cli::all_nodes::AllNodesArgs;
use crate::cli::confirm::ConfirmArgs;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::output::table::table;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum UserCommand {
    /// Create a user
    #[command(
        alias = "create",
        after_help = "Example:
  quorate user add alice --role root
  quorate user add app --role app-reader,app-writer

A client certificate with the user's name authenticates as that user
(`quorate cert create-client alice`). Applications can use an access token instead
(`quorate token create app`). The root role has all permissions."
    )]
    Add {
        /// User name of up to 512 bytes, such as a certificate's common name or a JWT's subject
        name: String,
        /// Initial roles
        #[arg(long = "role", value_name = "ROLE,…", value_delimiter = ',')]
        roles: Vec<String>,
    },
    /// List all users
    #[command(after_help = "Example:\n  quorate user list")]
    List,
    /// Show a user's permissions
    #[command(alias = "get", after_help = "Example:\n  quorate user describe alice")]
    Describe {
        /// User name
        name: String,
    },
    /// Delete a user, including its tokens and sessions
    #[command(
        aliases = ["delete", "drop"],
        after_help = "Example:
  quorate user remove alice

On a terminal, asks for confirmation unless --yes is given."
    )]
    Remove {
        /// User name
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        wait: AllNodesArgs,
    },
    /// Set a user's password
    #[command(after_help = "Example:
  quorate user passwd alice
  quorate user passwd alice --password-file new.txt

Prompts for the password without echoing it. An empty password removes the password. Sessions
opened with the old password are ended.")]
    Passwd {
        /// User name
        name: String,
        #[command(flatten)]
        password: PasswordArgs,
        #[command(flatten)]
        wait: AllNodesArgs,
    },
    /// Set a user's per-node rate and concurrency limits
    #[command(after_help = "Example:
  quorate user limit app --requests-per-second 500 --bytes-per-second 10000000
  quorate user limit app --requests-per-second 0

A value of 0 removes a limit; omitted limits are unchanged. Clients that exceed a limit are told
to retry.")]
    Limit {
        /// User name
        name: String,
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Grant a role to a user
    #[command(after_help = "Example:\n  quorate user grant-role alice app-writer")]
    GrantRole {
        /// User name
        name: String,
        /// Role name
        role: String,
    },
    /// Revoke a role from a user
    #[command(after_help = "Example:\n  quorate user revoke-role alice app-writer")]
    RevokeRole {
        /// User name
        name: String,
        /// Role name
        role: String,
        #[command(flatten)]
        wait: AllNodesArgs,
    },
}

#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
pub(in crate::cli) struct LimitArgs {
    /// Maximum requests per second; each operation of a batch or transaction counts as one
    #[arg(long, value_name = "N")]
    requests_per_second: Option<u64>,
    /// Maximum bytes per second, sent and received
    #[arg(long, value_name = "BYTES", value_parser = crate::cli::size::parse::<u64>)]
    bytes_per_second: Option<u64>,
    /// Maximum number of in-flight requests
    #[arg(long, value_name = "N")]
    requests_in_flight: Option<u64>,
    /// Maximum total size of in-flight requests
    #[arg(long, value_name = "BYTES", value_parser = crate::cli::size::parse::<u64>)]
    bytes_in_flight: Option<u64>,
}

pub(in crate::cli) async fn run(
    command: UserCommand,
    mut session: Session,
) -> Result<(), CliError> {
    match command {
        UserCommand::Add { name, roles } => {
            let object = json!({"name": name, "roles": roles, "added": true});
            let message = format!("added {name}");
            let add = Change::AddUser(AddUser { name, roles });
            change(&mut session, add, &message, object).await?;
        }
        UserCommand::Limit { name, limits } => limit(name, &limits, &mut session).await?,
        UserCommand::List => list(&mut session).await?,
        UserCommand::Describe { name } => describe(&name, &mut session).await?,
        UserCommand::Remove { name, confirm, wait } => {
            let question = format!("Remove user {name} and all of its tokens?");
            if !confirm.confirm(&session.output, &question)? {
                return Ok(());
            }
            let object = json!({"name": name, "removed": true});
            let message = format!("removed {name}");
            restrict(&mut session, &wait, Change::RemoveUser(name), &message, object).await?;
        }
        UserCommand::Passwd { name, password, wait } => {
            let password = password.read(&name, true)?;
            let has_password = !password.is_empty();
            let object = json!({"name": name, "password": has_password});
            let message = if has_password {
                format!("{name} has a new password")
            } else {
                format!("{name} no longer has a password")
            };
            let user = name;
            let set = Change::SetPassword(SetPassword { user, password });
            restrict(&mut session, &wait, set, &message, object).await?;
        }
        UserCommand::GrantRole { name, role } => {
            let object = json!({"name": name, "role": role, "granted": true});
            let message = format!("{name} has the role {role}");
            let user = name;
            let grant = Change::GrantRole(UserRole { user, role });
            change(&mut session, grant, &message, object).await?;
        }
        UserCommand::RevokeRole { name, role, wait } => {
            let object = json!({"name": name, "role": role, "revoked": true});
            let message = format!("{name} no longer has the role {role}");
            let user = name;
            let revoke = Change::RevokeRole(UserRole { user, role });
            restrict(&mut session, &wait, revoke, &message, object).await?;
        }
    }
    session.output.flush()
}

async fn limit(user: String, args: &LimitArgs, session: &mut Session) -> Result<(), CliError> {
    let limits = Some(UserLimits {
        requests_per_second: args.requests_per_second,
        bytes_per_second: args.bytes_per_second,
        requests_in_flight: args.requests_in_flight,
        bytes_in_flight: args.bytes_in_flight,
    });
    let object = json!({"name": user, "limits": limits_json(limits)});
    let message = format!("{user}, on each node: {}", limits_text(limits));
    change(session, Change::SetLimits(SetLimits { user, limits }), &message, object).await
}

/// The limits that are set, with their names.
fn each_limit(limits: Option<UserLimits>) -> impl Iterator<Item = (&'static str, u64)> {
    let limits = limits.unwrap_or_default();
    let all = [
        ("requests_per_second", limits.requests_per_second),
        ("bytes_per_second", limits.bytes_per_second),
        ("requests_in_flight", limits.requests_in_flight),
        ("bytes_in_flight", limits.bytes_in_flight),
    ];
    all.into_iter().filter_map(|(name, limit)| Some((name, limit?)))
}

fn limits_json(limits: Option<UserLimits>) -> Value {
    each_limit(limits).collect()
}

fn limits_text(limits: Option<UserLimits>) -> String {
    let texts = each_limit(limits).map(|(name, limit)| match limit {
        0 => format!("unlimited {name}"),
        limit => format!("{limit} {name}"),
    });
    texts.collect::<Vec<_>>().join(", ").replace('_', " ")
}

fn as_json(user: &AccessUser) -> Value {
    json!({
        "name": user.name,
        "roles": user.roles,
        "password": user.has_password,
        "tokens": user.tokens.len(),
        "limits": limits_json(user.limits),
    })
}

async fn list(session: &mut Session) -> Result<(), CliError> {
    let users = access(session).await?.users;
    let output = &mut session.output;
    if output.is_json() {
        let users: Vec<_> = users.iter().map(as_json).collect();
        return output.json(&json!({"users": users}));
    }
    let rows = users.iter().map(|user| {
        let password = if user.has_password { "yes" } else { "no" };
        [
            user.name.clone(),
            user.roles.join(","),
            password.to_owned(),
            user.tokens.len().to_string(),
            limits_text(user.limits),
        ]
    });
    output.line(table(&["name", "roles", "password", "tokens", "limits"], rows))
}

async fn describe(name: &str, session: &mut Session) -> Result<(), CliError> {
    let response = access(session).await?;
    let user = response.users.iter().find(|user| user.name == name);
    let user = user.ok_or_else(|| not_found_error("user", name))?;
    let mut roles = response.roles.iter();
    let mut grants = Vec::new();
    for role in roles.by_ref().filter(|role| user.roles.contains(&role.name)) {
        grants.extend(role.grants.iter().map(|grant| (&role.name, grant)));
    }
    let output = &mut session.output;
    if output.is_json() {
        let mut object = as_json(user);
        let grants = grants.into_iter().map(|(role, grant)| {
            let mut object = grant_json(grant);
            object["role"] = json!(role);
            object
        });
        object["grants"] = grants.collect();
        return output.json(&object);
    }
    let rows = grants.into_iter().map(|(role, grant)| {
        [
            role.clone(),
            grant.keyspace.clone(),
            format_prefix(grant),
            permission_names(grant).join(","),
        ]
    });
    output.line(table(&["role", "keyspace", "prefix", "permissions"], rows))
}
