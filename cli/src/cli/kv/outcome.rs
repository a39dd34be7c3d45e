//! `quorate outcome`: looks up the outcome of a write whose response was lost.

use clap::Args;
use quorate_client::OutcomeState;
use quorate_types::RequestHandle;
use serde_json::{Map, json};

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate outcome r7-00c0ffee00000001-42

Once a write is reported as not applied, it will never be applied.")]
pub(in crate::cli) struct OutcomeArgs {
    /// Request ID, as printed with the error
    #[arg(value_name = "REQUEST_ID")]
    handle: RequestHandle,
}

pub(in crate::cli) async fn run(args: OutcomeArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let outcome = client.outcome(args.handle).await?;
    let (state, text) = match outcome.state {
        OutcomeState::Applied { revision, .. } => {
            ("applied", format!("applied at revision {revision}"))
        }
        OutcomeState::NotApplied => ("not_applied", "not applied".to_owned()),
        OutcomeState::TooOld => ("too_old", "too old to tell".to_owned()),
    };
    if output.is_json() {
        let mut object = Map::new();
        object.insert("request_id".to_owned(), json!(args.handle.to_string()));
        object.insert("state".to_owned(), json!(state));
        if let OutcomeState::Applied { revision, succeeded } = outcome.state {
            object.insert("revision".to_owned(), json!(revision.0));
            object.insert("succeeded".to_owned(), json!(succeeded));
        }
        output.object(object, &outcome.receipt)?;
    } else {
        output.line(text)?;
        output.print_receipt(&outcome.receipt);
    }
    output.finish(match outcome.state {
        OutcomeState::Applied { .. } | OutcomeState::NotApplied => Ok(()),
        OutcomeState::TooOld => Err(CliError::Reported(Exit::Unknown)),
    })
}
