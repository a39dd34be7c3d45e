//! `quorate auth`: enables and disables access control.

use clap::Subcommand;
use quorate_proto::v1::change_access_request::Change;
use serde_json::json;

use super::{access, change, restrict};
use crate::cli::all_nodes::AllNodesArgs;
use crate::cli::confirm::ConfirmArgs;
use crate::cli::error::CliError;
use crate::cli::global::Session;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum AuthCommand {
    /// Enable access control
    #[command(after_help = "Example:
  quorate user add alice --role root
  quorate auth enable

The command is rejected if you, or all users, would be unable to disable access control again.
Existing users and tokens take effect immediately, so review `quorate user list` and
`quorate token list` first.")]
    Enable {
        #[command(flatten)]
        wait: AllNodesArgs,
    },
    /// Disable access control, giving all clients full access
    #[command(after_help = "Example:
  quorate auth disable

Users, roles and tokens are kept. On a terminal, asks for confirmation unless --yes is given.")]
    Disable {
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Show whether access control is enabled, and the current user
    #[command(after_help = "Example:\n  quorate auth status")]
    Status,
}

pub(in crate::cli) async fn run(
    command: AuthCommand,
    mut session: Session,
) -> Result<(), CliError> {
    match command {
        AuthCommand::Enable { wait } => {
            let message = "enabled: permissions are checked";
            let object = json!({"enabled": true});
            restrict(&mut session, &wait, Change::Enable(true), message, object).await?;
        }
        AuthCommand::Disable { confirm } => {
            let question = "Give full access to every client that can connect?";
            if !confirm.confirm(&session.output, question)? {
                return Ok(());
            }
            let message = "disabled: all clients have full access";
            let object = json!({"enabled": false});
            change(&mut session, Change::Enable(false), message, object).await?;
        }
        AuthCommand::Status => {
            let response = access(&mut session).await?;
            let (enabled, user) = (response.enabled, response.user);
            let output = &mut session.output;
            if output.is_json() {
                let user = Some(user).filter(|user| !user.is_empty());
                output.json(&json!({"enabled": enabled, "user": user}))?;
            } else {
                let status = if enabled {
                    "enabled: permissions are checked"
                } else {
                    "disabled: all clients have full access"
                };
                let user = match &*user {
                    "not authenticated" => "nobody that is known",
                    user => user,
                };
                output.line(format_args!("{status}\nyou are {user}"))?;
            }
        }
    }
    session.output.flush()
}
