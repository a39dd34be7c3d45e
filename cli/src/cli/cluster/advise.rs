//! `quorate advise`: recommends adding or removing nodes and other maintenance, with the commands to run.

use clap::Args;
use quorate_proto::v1;
use quorate_server::admin::as_json::advice_as_json;

use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::output::Output;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate advise
  quorate advise --output json

This command changes nothing and exits with 0 regardless of the advice. A single node responds, so
no majority is needed. Autoscalers can read the metric quorate_nodes_wanted on any node.")]
pub(in crate::cli) struct AdviseArgs {}

pub(in crate::cli) async fn run(session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let advice = client.admin().advise().await?;
    if output.is_json() {
        output.json(&advice_as_json(&advice))?
    } else {
        print(&mut output, &advice)?
    }
    output.flush()
}

fn print(output: &mut Output, advice: &v1::AdviseResponse) -> Result<(), CliError> {
    output.line(advice.reasons.join(" "))?;
    print_remedies(output, &advice.remedies)?;
    output.line(format_args!("\n{}", advice.headline))?;
    for notice in &advice.notices {
        output.line(format_args!("\n{}", notice.text))?;
        print_remedies(output, &notice.remedies)?;
    }
    Ok(())
}

/// Prints each remedy, with its command on a separate line for easy copying.
fn print_remedies(output: &mut Output, remedies: &[v1::Remedy]) -> Result<(), CliError> {
    for remedy in remedies {
        output.line(format_args!("  {}", remedy.what))?;
        if !remedy.command.is_empty() {
            output.line(format_args!("    {}", remedy.command))?;
        }
    }
    Ok(())
}
