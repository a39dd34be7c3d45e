//! `quorate link`: replicates keyspaces between clusters.

use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use quorate_proto::v1;
use quorate_proto::v1::link::Kind;
use quorate_types::format_duration;
use serde_json::{Value, json};

use crate::cli::confirm::ConfirmArgs;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::output::table::table;

/// The keyspace whose contents both have after `link create`.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(in crate::cli) enum Winner {
    /// The other cluster loses the values that this one lacks
    Local,
    /// This cluster loses the values that the other one lacks
    Remote,
    /// Both keep all values, so those that one has deleted or replaced reappear
    Both,
}

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum LinkCommand {
    /// Link a keyspace to the keyspace of the same name in another cluster
    #[command(after_help = "Example:
  quorate link create east east-1:7450,east-2:7450 --keyspace carts

Mixed and eventual keyspaces replicate in both directions. For a strong keyspace, this cluster gets
a read-only copy. If the keyspace does not exist here, it is created with the remote options.
Keyspaces that have had a link before need --winner.

This cluster's nodes run the replication. Each needs the credentials for the other cluster in
DIR/links/NAME: ca.crt with a user's certificate and key, and an access token in `token`.")]
    Create {
        /// Link name: 1 to 64 characters from a-z 0-9 . _ -
        name: String,
        /// Endpoints of the other cluster, as reachable from this cluster's nodes
        #[arg(value_name = "ENDPOINTS")]
        there: String,
        /// Turn an existing strong keyspace into a copy; keys that the other cluster lacks are deleted
        #[arg(long)]
        overwrite: bool,
        /// Which keyspace wins where the two differ, for a two-way link
        #[arg(long, value_enum, conflicts_with = "overwrite")]
        winner: Option<Winner>,
        /// Like --winner both, even if counters may share amounts, which are then counted twice
        #[arg(long)]
        force: bool,
        /// Link even if that copies data from a cluster with access control to one without
        #[arg(long)]
        without_access_control: bool,
    },
    /// Change the endpoints of a link; it keeps its progress
    #[command(after_help = "Example:
  quorate link alter east east-3:7450,east-4:7450

Run it in the cluster that runs the link. The endpoints must serve the linked keyspace.")]
    Alter {
        /// Link name
        name: String,
        /// New endpoints of the other cluster, as reachable from this cluster's nodes
        #[arg(value_name = "ENDPOINTS")]
        there: String,
    },
    /// List all links and their replication lag
    #[command(after_help = "Example:\n  quorate link list")]
    List,
    /// Make a read-only copy writable after its source is lost
    #[command(after_help = "Example:
  quorate link promote east

Removes the link. If the source responds, the copy first gets most of --timeout to catch up. Writes
that were not replicated by then are missing from it. Leases expire one TTL later, unless their
holders renew them here. The source is not prevented from accepting more writes, so keep clients
away from it. To fail back, run `link create --overwrite` on the former source to make it a copy of
this cluster.")]
    Promote {
        /// Link name
        name: String,
        /// Promote at once, even if the copy is still being filled or repaired
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Remove a two-way link; both clusters keep their keys
    #[command(after_help = "Example:
  quorate link drop east

Each cluster deletes the values whose lease is in the other cluster.
To link the keyspaces again, you must choose which one wins. `link alter` changes the endpoints
of a link without dropping it.")]
    Drop {
        /// Link name
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(in crate::cli) async fn run(command: LinkCommand, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let admin = client.admin();
    match command {
        LinkCommand::Create { name, there, overwrite, winner, force, without_access_control } => {
            let winner = match winner {
                None => v1::LinkWinner::Unspecified,
                Some(Winner::Local) => v1::LinkWinner::Local,
                Some(Winner::Remote) => v1::LinkWinner::Remote,
                Some(Winner::Both) => v1::LinkWinner::Both,
            };
            let request = v1::CreateLinkRequest {
                name,
                keyspace: client.keyspace_name().to_owned(),
                endpoints: endpoints(&there),
                overwrite,
                force,
                winner: winner.into(),
                without_access_control,
            };
            let link = admin.create_link(request).await?;
            let description = if link.kind() == Kind::Copy {
                "is a read-only copy"
            } else {
                "replicates both ways"
            };
            let text = format!(
                "created {}: {} {description}; `quorate link list` shows its progress",
                link.name, link.keyspace
            );
            let status = v1::LinkStatus {
                link: Some(link),
                progress: Some(Default::default()),
                lag_ms: None,
            };
            output.text_or_json(format_args!("{text}"), &as_json(&status))?;
        }
        LinkCommand::Alter { name, there } => {
            let request = v1::AlterLinkRequest { name, endpoints: endpoints(&there) };
            let link = admin.alter_link(request).await?;
            output.text_or_json(
                format_args!("altered {}: it now uses {}", link.name, link.endpoints.join(",")),
                &json!({"name": link.name, "endpoints": link.endpoints}),
            )?;
        }
        LinkCommand::List => {
            let links = admin.list_links().await?;
            if output.is_json() {
                output.json(&json!({"links": Vec::from_iter(links.iter().map(as_json))}))?;
            } else {
                let headers =
                    ["name", "keyspace", "kind", "endpoints", "lag", "received", "sent", "state"];
                output.line(table(&headers, links.iter().map(row)))?;
            }
        }
        LinkCommand::Promote { name, force, confirm } => {
            if confirm
                .confirm(&output, &format!("Remove link {name} and make its copy writable?"))?
            {
                let dropped =
                    admin.drop_link(v1::DropLinkRequest { name, promote: true, force }).await?;
                let status = dropped.status.unwrap_or_default();
                let keyspace = status.link.as_ref().map_or("", |link| &link.keyspace);
                let text =
                    format!("promoted: {keyspace} accepts writes; its lag was {}", lag(&status));
                output.text_or_json(format_args!("{text}"), &as_json(&status))?;
            }
        }
        LinkCommand::Drop { name, confirm } => {
            if confirm.confirm(&output, &format!("Remove link {name}?"))? {
                let request = v1::DropLinkRequest { name: name.clone(), ..Default::default() };
                let left = admin.drop_link(request).await?.left_there;
                let text = match left.as_str() {
                    "" => format!("dropped {name}"),
                    why => format!(
                        "dropped {name} here; run `quorate link drop {name}` in the other cluster too ({why})"
                    ),
                };
                output.text_or_json(
                    format_args!("{text}"),
                    &json!({"name": name, "dropped": true, "left_there": left}),
                )?;
            }
        }
    }
    output.flush()
}

fn endpoints(list: &str) -> Vec<String> {
    list.split(',').map(|item| item.trim().to_owned()).collect()
}

fn kind(link: &v1::Link) -> &'static str {
    match link.kind() {
        Kind::Copy => "copy",
        Kind::BothWays | Kind::Joined | Kind::Unspecified => "both-ways",
    }
}

fn state(status: &v1::LinkStatus) -> &'static str {
    match &status.progress {
        None => "worked-there",
        Some(progress) if progress.is_ended => "ended",
        Some(progress) if !progress.problem.is_empty() => "troubled",
        Some(progress)
            if progress.is_comparing || progress.complete < progress.whole_from.max(1) =>
        {
            "catching-up"
        }
        Some(_) => "following",
    }
}

fn lag(status: &v1::LinkStatus) -> String {
    let rounded = |millis: u64| {
        Duration::from_millis(if millis < 10_000 { millis } else { millis / 1_000 * 1_000 })
    };
    status.lag_ms.map_or_else(|| "-".to_owned(), |millis| format_duration(rounded(millis)))
}

fn row(status: &v1::LinkStatus) -> [String; 8] {
    let link = status.link.clone().unwrap_or_default();
    let progress = status.progress.as_ref();
    let count =
        |count: Option<u64>| count.map_or_else(|| "-".to_owned(), |count| count.to_string());
    let state = match progress.map_or("", |item| &item.problem) {
        "" => state(status).to_owned(),
        problem => format!("{}: {problem}", state(status)),
    };
    [
        link.name.clone(),
        link.keyspace.clone(),
        kind(&link).to_owned(),
        link.endpoints.join(","),
        lag(status),
        count(progress.map(|item| item.keys_received)),
        count(progress.map(|item| item.keys_sent)),
        state,
    ]
}

fn as_json(status: &v1::LinkStatus) -> Value {
    let (link, progress) = (status.link.clone().unwrap_or_default(), status.progress.as_ref());
    json!({
        "name": link.name,
        "keyspace": link.keyspace,
        "kind": kind(&link),
        "endpoints": link.endpoints,
        "state": state(status),
        "problem": progress.map_or("", |item| &item.problem),
        "lag_ms": status.lag_ms,
        "keys_received": progress.map(|item| item.keys_received),
        "keys_sent": progress.map(|item| item.keys_sent),
    })
}
