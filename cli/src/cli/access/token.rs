//! `quorate token`: manages access tokens, which applications use instead of client certificates.

use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_proto::v1::change_access_request::Change;
use quorate_types::{Timestamp, parse_duration};
use serde_json::json;

use super::{access, restrict};
use crate::cli::all_nodes::AllNodesArgs;
use crate::cli::confirm::ConfirmArgs;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::output::table::table;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum TokenCommand {
    /// Create an access token and print it; it cannot be shown again
    Create(CreateArgs),
    /// List access tokens, without their secrets
    #[command(after_help = "Example:\n  quorate token list")]
    List,
    /// Revoke an access token
    #[command(after_help = "Example:
  quorate token revoke 5f0c2a91d7e3

Connections that use the token are rejected within a second. On a terminal, asks for confirmation
unless --yes is given.")]
    Revoke {
        /// Token ID, as shown by `quorate token list`
        id: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        wait: AllNodesArgs,
    },
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate token create app --valid-for 90d --label 'orders, production' > token
  quorate get app/k --access-token-file token")]
pub(in crate::cli) struct CreateArgs {
    /// User that the token authenticates as [default: the current user]
    #[arg(value_name = "USER")]
    name: Option<String>,
    /// Lifetime of the token
    #[arg(long, value_name = "DURATION", default_value = "90d", value_parser = parse_duration)]
    valid_for: Duration,
    /// Description of the token's purpose
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    label: String,
}

pub(in crate::cli) async fn run(
    command: TokenCommand,
    mut session: Session,
) -> Result<(), CliError> {
    match command {
        TokenCommand::Create(args) => create(&args, &mut session).await?,
        TokenCommand::List => list(&mut session).await?,
        TokenCommand::Revoke { id, confirm, wait } => {
            let question = format!("Revoke token {id}? Applications that use it will be rejected.");
            if !confirm.confirm(&session.output, &question)? {
                return Ok(());
            }
            let object = json!({"id": id, "revoked": true});
            let message = format!("revoked {id}");
            restrict(&mut session, &wait, Change::RevokeToken(id), &message, object).await?;
        }
    }
    session.output.flush()
}

async fn create(args: &CreateArgs, session: &mut Session) -> Result<(), CliError> {
    if args.valid_for.is_zero() {
        let hint = "for example --valid-for 30d";
        return Err(CliError::usage("--valid-for must be greater than zero", hint));
    }
    let admin = session.client.admin();
    let user = args.name.as_deref().unwrap_or_default();
    let created = admin.create_token(user, Some(args.valid_for), &args.label);
    let created = created.await?;
    let token = created.token.unwrap_or_default();
    let ends = Timestamp::from_millis(token.ends_at_ms).to_rfc3339();
    if session.output.is_json() {
        return session.output.json(&json!({
            "id": token.id,
            "user": created.user,
            "label": token.label,
            "ends": ends,
            "secret": created.secret,
        }));
    }
    let remark = format!("token {} for user {}, valid until {ends}", token.id, created.user);
    session.output.notice(&remark);
    session.output.line(created.secret)
}

async fn list(session: &mut Session) -> Result<(), CliError> {
    let users = access(session).await?.users;
    let tokens = users.iter().flat_map(|user| user.tokens.iter().map(move |token| (user, token)));
    let rows = tokens.map(|(user, token)| {
        let ends = Timestamp::from_millis(token.ends_at_ms).to_rfc3339();
        [token.id.clone(), user.name.clone(), ends, token.label.clone()]
    });
    if session.output.is_json() {
        let object = |[id, user, ends, label]: [String; 4]| json!({"id": id, "user": user, "ends": ends, "label": label});
        let tokens: Vec<_> = rows.map(object).collect();
        return session.output.json(&json!({"tokens": tokens}));
    }
    session.output.line(table(&["id", "user", "ends", "label"], rows))
}
