//! `quorate auth`: whether rights are checked.

use clap::Subcommand;
use quorate_proto::v1::change_access_request::Change;
use serde_json::json;

use super::{access, change};
use crate::cli::confirm::ConfirmArgs;
use crate::cli::error::CliError;
use crate::cli::global::Session;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum AuthCommand {
    /// Check rights from now on
    #[command(after_help = "Example:
  quorate user add alice --role root
  quorate auth enable

It is refused if nobody could switch it off again, or if you could not. What was set up before
holds from then on: see `quorate user list` and `quorate token list` first.")]
    Enable,
    /// Let everybody do everything
    #[command(after_help = "Example:
  quorate auth disable

Users, roles and tokens stay. On a terminal it asks first, unless --yes is given.")]
    Disable {
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Show whether rights are checked, and who you are
    #[command(after_help = "Example:\n  quorate auth status")]
    Status,
}

pub(in crate::cli) async fn run(
    command: AuthCommand,
    mut session: Session,
) -> Result<(), CliError> {
    match command {
        AuthCommand::Enable => {
            let done = "enabled: rights are checked";
            let object = json!({"enabled": true});
            change(&mut session, Change::Enable(true), done, object).await?;
        }
        AuthCommand::Disable { confirm } => {
            let question = "Let everybody who can connect do everything?";
            if !confirm.agreed(&session.output, question)? {
                return Ok(());
            }
            let done = "disabled: everybody may do everything";
            let object = json!({"enabled": false});
            change(&mut session, Change::Enable(false), done, object).await?;
        }
        AuthCommand::Status => {
            let shown = access(&mut session).await?;
            let (enabled, user) = (shown.enabled, shown.user);
            let output = &mut session.output;
            if output.is_json() {
                let user = Some(user).filter(|user| !user.is_empty());
                output.json(&json!({"enabled": enabled, "user": user}))?;
            } else {
                let checked = if enabled {
                    "enabled: rights are checked"
                } else {
                    "disabled: everybody may do everything"
                };
                let user = match &*user {
                    "" => "nobody that is known",
                    user => user,
                };
                output.line(format_args!("{checked}\nyou are {user}"))?;
            }
        }
    }
    session.output.flush()
}
