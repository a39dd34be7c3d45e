//! `quorate index`: create, list, drop.

use clap::{Args, Subcommand};
use quorate_client::{Client, IndexOptions};
use quorate_proto::v1::{self, index::State};
use serde_json::{Value, json};

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::output::Output;
use crate::cli::output::progress::Progress;
use crate::cli::output::table::table;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum IndexCommand {
    /// Build an index without blocking writes
    Create(CreateArgs),
    /// List the indexes of a keyspace and their build progress
    #[command(after_help = "Example:\n  quorate index list --keyspace users")]
    List,
    /// Drop an index; the keys are not affected
    #[command(after_help = "Example:\n  quorate index drop users-by-mail --keyspace users")]
    Drop {
        /// Index name
        name: String,
    },
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate index create users-by-mail --keyspace users --on 'lower($.mail)' --unique
  quorate index create by-device --on \"split_part(key, '/', 2)\" --prefix reading/

The build continues if this command is interrupted. Run the command again to wait for it.")]
pub(in crate::cli) struct CreateArgs {
    /// Index name: 1 to 128 characters from a-z 0-9 . _ -
    name: String,
    /// Expression to index: $.field, $.a.b[0], key, value, 'text', lower(X), split_part(X, '/', N), substr(X,
    /// FROM, LENGTH), X || Y
    #[arg(long, value_name = "EXPRESSION")]
    on: String,
    /// Index only keys with this prefix
    #[arg(long, default_value_t, hide_default_value = true)]
    prefix: String,
    /// Reject writes that would give two keys the same term (strong keyspaces)
    #[arg(long)]
    unique: bool,
    /// Start the operation and return without waiting for it to finish
    #[arg(long)]
    no_wait: bool,
}

pub(in crate::cli) async fn run(command: IndexCommand, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let (admin, keyspace) = (client.admin(), client.keyspace_name());
    match command {
        IndexCommand::Create(args) => create(args, &client, &mut output).await?,
        IndexCommand::List => list(&admin.list_indexes(keyspace).await?, &mut output)?,
        IndexCommand::Drop { name } => {
            admin.drop_index(keyspace, &name).await?;
            let object = json!({"name": name, "dropped": true});
            output.text_or_json(format_args!("dropped {name}"), &object)?;
        }
    }
    output.flush()
}

async fn create(args: CreateArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let (admin, keyspace, name) = (client.admin(), client.keyspace_name(), &args.name);
    let mut options = IndexOptions::on(args.on);
    (options.prefix, options.unique) = (args.prefix, args.unique);
    let mut index = admin.create_index(keyspace, name, options).await?;
    if !args.no_wait {
        let mut progress = Progress::with_units(output, 1, "nodes");
        let finished = admin.await_index(keyspace, &index, |status| {
            // Most indexes are complete before there is any progress to report.
            if status.rows_read > 0 && status.nodes_done < status.nodes {
                progress.set_total(status.nodes.into());
                progress.report(
                    output,
                    status.nodes_done.into(),
                    &format!("{} rows read", status.rows_read),
                );
            } else if status.state() == State::Checking {
                progress.step("looking for duplicates");
            }
        });
        let finished = finished.await?;
        progress.finish();
        let dropped = || format!("index {name} was dropped during the build");
        index = finished.ok_or_else(|| CliError::refused(Exit::NotFound, dropped(), ""))?;
    }
    if index.state() == State::Failed {
        admin.drop_index(keyspace, name).await?;
        let message = format!("index {name} cannot be unique: {}", index.problem);
        let hint = "change or delete one of them, and create the index again";
        return Err(CliError::refused(Exit::Condition, message, hint));
    }
    output.text_or_json(format_args!("index {name} is {}", state(&index)), &as_json(&index))
}

fn list(indexes: &[v1::Index], output: &mut Output) -> Result<(), CliError> {
    if output.is_json() {
        return output.json(&json!({"indexes": indexes.iter().map(as_json).collect::<Value>()}));
    }
    let rows = indexes.iter().map(|index| {
        let (done, nodes, rows) = (index.nodes_done, index.nodes, index.rows_read);
        let state = match index.state() {
            State::Building => format!("building: {done} of {nodes} nodes done, {rows} rows read"),
            State::Failed => format!("failed: {}", index.problem),
            State::Checking | State::Ready | State::Unspecified => state(index).to_owned(),
        };
        let unique = if index.unique { "yes" } else { "no" }.to_owned();
        [index.name.clone(), index.on.clone(), index.prefix.clone(), unique, state]
    });
    output.line(table(&["name", "on", "prefix", "unique", "state"], rows))
}

fn state(index: &v1::Index) -> &'static str {
    match index.state() {
        State::Building => "building",
        State::Checking => "checking",
        State::Ready => "ready",
        State::Failed => "failed",
        State::Unspecified => "unknown",
    }
}

fn as_json(index: &v1::Index) -> Value {
    let mut object = json!({
        "name": index.name,
        "on": index.on,
        "prefix": index.prefix,
        "unique": index.unique,
        "state": state(index),
    });
    if index.nodes > 0 {
        object["progress"] = json!({"rows_read": index.rows_read, "nodes": index.nodes, "nodes_done": index.nodes_done});
    }
    if !index.problem.is_empty() {
        object["problem"] = index.problem.clone().into();
    }
    object
}
