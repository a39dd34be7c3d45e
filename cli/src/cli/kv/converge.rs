//! `quorate await`: waits until all primaries have the writes that a session or reader has seen.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use quorate_client::{Client, Receipt};
use serde_json::json;

use super::consistency::{TOKEN_MAX_BYTES, save_state_file};
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::Output;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate put title draft --level eventual:one --token session
  quorate await --token session
  quorate get title --level eventual:one --context-file title.seen
  quorate await title --context-file title.seen --timeout 10s

Returns once all primaries have the writes and, in mixed keyspaces, their logs have committed them.
On timeout, the error reports which nodes lack which writes. With --token, the file is updated with
a new, shorter token.")]
#[command(group = clap::ArgGroup::new("named").required(true).args(["token", "context"]))]
pub(in crate::cli) struct AwaitArgs {
    /// Key that the context belongs to
    #[arg(requires = "context", conflicts_with = "token")]
    key: Option<OsString>,
    /// Wait for all reads and writes of the session in this token file
    #[arg(long, value_name = "FILE")]
    token: Option<PathBuf>,
    /// Wait for the writes covered by this causal context file
    #[arg(long = "context-file", value_name = "FILE", requires = "key")]
    context: Option<PathBuf>,
}

/// The state a write must reach before the command returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(in crate::cli) enum AwaitLevel {
    /// Stored on all primaries and, in mixed keyspaces, committed to the log
    Committed,
}

pub(in crate::cli) async fn run(args: AwaitArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let read = |path: &Path| input::read_file(path, TOKEN_MAX_BYTES).map(Bytes::from);
    let receipt = match (&args.token, &args.context, &args.key) {
        (Some(path), _, _) => {
            let receipt = client.await_converged(read(path)?, None).await?;
            save_state_file(path, &receipt.session_token)?;
            receipt
        }
        (None, Some(path), Some(key)) => {
            let (key, context) = (input::argument(key), read(path)?);
            client.await_key_converged(key, context, None).await?
        }
        (None, _, _) => {
            return Err(CliError::usage(
                "--context-file requires a key",
                "`quorate await KEY --context-file FILE`",
            ));
        }
    };
    print(&mut output, &receipt)
}

/// Waits until the writes of the token's session have converged.
pub(in crate::cli) async fn wait(client: &Client, token: &Bytes) -> Result<Receipt, CliError> {
    Ok(client.await_converged(token.clone(), None).await?)
}

fn print(output: &mut Output, receipt: &Receipt) -> Result<(), CliError> {
    let nodes: Vec<u64> = receipt.replicas.iter().map(|node| node.0).collect();
    output.text_or_json(format_args!("on nodes {nodes:?}"), &json!({ "replicas": nodes }))?;
    output.flush()
}
