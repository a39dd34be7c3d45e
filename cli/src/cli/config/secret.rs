//! `quorate config secret`: marks prefixes as secret, and rewrites their values.

use clap::Subcommand;
use quorate_client::Client;
use quorate_client::secrets::RewriteReport;
use quorate_transfer::display_key;
use quorate_types::Reason;
use serde_json::json;

use super::secret_keys;
use crate::cli::all_nodes::AllNodesArgs;
use crate::cli::confirm::ConfirmArgs;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::output::Output;

/// Subcommands of `quorate config secret`.
#[derive(Debug, Subcommand)]
pub(in crate::cli) enum SecretCommand {
    /// Encrypt and mask the values of all keys that start with a prefix
    #[command(after_help = "Example:
  quorate config secret mark app/db/password
  quorate config secret mark app/tokens/

All nodes need --secret-keys. Mark a prefix before you write to it: existing values are encrypted
too, but their earlier copies remain on disk and in earlier backups.")]
    Mark {
        /// Key prefix, without wildcards
        prefix: String,
        #[command(flatten)]
        wait: AllNodesArgs,
    },
    /// Remove a mark, and store the values unencrypted
    #[command(after_help = "Example:
  quorate config secret unmark app/tokens/")]
    Unmark {
        /// A marked prefix
        prefix: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// List the marked prefixes
    #[command(after_help = "Example:
  quorate config secret list")]
    List,
    /// Show which encryption keys the nodes have, and which the keyspaces need
    #[command(after_help = "Example:
  quorate config secret keys")]
    Keys,
    /// Encrypt the secrets of all keyspaces with a new key, and report when the old one can be removed
    Rotate(secret_keys::RotateArgs),
    /// Encrypt the keyspace's secrets and their configuration history with the current key
    #[command(after_help = "Example:
  quorate config secret rewrite

Values keep their leases and expiry, and get new revisions. It is safe to run again.")]
    Rewrite {
        /// Key prefix [default: all marked prefixes]
        prefix: Option<String>,
    },
}

pub(super) async fn run(command: SecretCommand, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let (prefix, is_secret, admin) = match command {
        SecretCommand::Keys => return secret_keys::list(&client, &mut output).await,
        SecretCommand::Rotate(args) => {
            return secret_keys::rotate(args, &client, &mut output).await;
        }
        SecretCommand::List => {
            for prefix in client.secrets().await?.prefixes() {
                output.text_or_json(format!("{prefix:?}"), &json!({"prefix": prefix}))?;
            }
            return output.flush();
        }
        SecretCommand::Rewrite { prefix } => {
            let report = match prefix {
                Some(prefix) => client.rewrite_secrets(&[prefix]).await?,
                None => client.rewrite_all_secrets().await?,
            };
            return print_report(&mut output, &report);
        }
        SecretCommand::Mark { prefix, .. } if prefix.contains('*') => {
            return Err(CliError::usage(
                "wildcards are not supported",
                "a mark covers all keys that start with its prefix",
            ));
        }
        SecretCommand::Mark { prefix, wait } => (prefix, true, wait.admin(&client)),
        SecretCommand::Unmark { prefix, confirm } => {
            if !client.secrets().await?.prefixes().contains(&prefix) {
                let hint = "`quorate config secret list` shows the marked prefixes; `quorate config secret rewrite \
                            PREFIX` decrypts values that are still encrypted under a former mark";
                return Err(CliError::refused(
                    Exit::NotFound,
                    format!("{prefix:?} is not marked"),
                    hint,
                ));
            }
            if !confirm.confirm(&output, "Store these values and their history unencrypted?")? {
                return Ok(());
            }
            (prefix, false, client.admin())
        }
    };
    let was_exposed = !client.secrets().await?.covers(prefix.as_bytes());
    // A mark that some nodes lack is in effect, so existing values are rewritten before that is reported.
    let confirmed = match admin.set_secret(client.keyspace_name(), &prefix, is_secret).await {
        Err(error) if error.missing_nodes().is_none() => return Err(error.into()),
        confirmed => confirmed.map_err(CliError::from),
    };
    let state = if is_secret { "marked" } else { "no longer marked" };
    output.notice(&format!("{prefix:?} is {state} secret"));
    let rewritten = rewrite_existing(&client, prefix, was_exposed, &mut output).await;
    confirmed.and(rewritten)
}

/// Rewrites the values under a prefix whose mark has changed.
async fn rewrite_existing(
    client: &Client,
    prefix: String,
    was_exposed: bool,
    output: &mut Output,
) -> Result<(), CliError> {
    let rewritten = client.rewrite_secrets(&[prefix]).await;
    if let Err(error) = &rewritten {
        output.notice("existing values may be unchanged: run `quorate config secret rewrite PREFIX` with permission on the whole keyspace");
        if error.reason() == Some(Reason::PermissionDenied) {
            return print_report(output, &RewriteReport::default());
        }
    }
    let report = rewritten?;
    if was_exposed && report.rewritten > 0 {
        output.notice(
            "values from before the mark remain in older files and earlier backups: change any such secret",
        );
    }
    print_report(output, &report)
}

fn print_report(output: &mut Output, report: &RewriteReport) -> Result<(), CliError> {
    let (rewritten, skipped) = (report.rewritten, report.skipped.len());
    output.text_or_json(
        format!("{rewritten} value(s) rewritten"),
        &json!({"rewritten": rewritten, "skipped": skipped}),
    )?;
    let result = match describe_omissions(output, report) {
        None => Ok(()),
        Some(problem) => Err(CliError::refused(
            Exit::Condition,
            problem,
            "write them anew, then run `quorate config secret rewrite` again",
        )),
    };
    output.finish(result)
}

/// Prints a notice about unreadable history, and describes the skipped keys, if any.
pub(super) fn describe_omissions(output: &Output, report: &RewriteReport) -> Option<String> {
    if report.unreadable_history > 0 {
        output.notice(&format!(
            "{} value(s) in the configuration history need a key that the nodes lack; without it, their steps cannot be restored",
            report.unreadable_history
        ));
    }
    let first = display_key(report.skipped.first()?);
    let problem = report
        .problem
        .as_deref()
        .unwrap_or("it changed meanwhile, or breaks a later rule of the keyspace");
    Some(format!("skipped {} key(s), such as {first:?}: {problem}", report.skipped.len()))
}
