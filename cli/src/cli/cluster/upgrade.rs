//! `quorate upgrade`: shows whether a rolling upgrade can still be rolled back, and finishes it.

use clap::Subcommand;
use quorate_proto::v1;
use quorate_server::admin::is_scaled_down;
use serde_json::json;

use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::output::table::table;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum UpgradeCommand {
    /// Show each node's version and whether a rollback is still possible
    #[command(after_help = "Example:
  quorate upgrade status")]
    Status,
    /// Enable the new version's features; nodes cannot be rolled back afterwards
    #[command(after_help = "Example:
  quorate upgrade status
  quorate upgrade finish

All nodes must run the new version, except those that are drained and stopped. New clusters do not
need this step.")]
    Finish,
}

pub(in crate::cli) async fn run(command: UpgradeCommand, session: Session) -> Result<(), CliError> {
    match command {
        UpgradeCommand::Status => status(session).await,
        UpgradeCommand::Finish => finish(session).await,
    }
}

/// The stage of a rolling upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The cluster version is the highest that its nodes support.
    Finished,
    /// Some nodes run an older version than others, or are unreachable.
    InProgress,
    /// All nodes support a higher version than the cluster uses.
    CanFinish,
}

impl Stage {
    fn from_status(status: &v1::StatusResponse) -> Stage {
        let known = |node: &v1::NodeStatus| node.reachable.then_some(node.knows_version);
        let nodes = status.nodes.iter().filter(|node| !is_scaled_down(node));
        let known: Option<Vec<u32>> = nodes.map(known).collect();
        let bounds = known.and_then(|known| Some((*known.iter().min()?, *known.iter().max()?)));
        match bounds {
            Some((_, max)) if max <= status.cluster_version => Stage::Finished,
            Some((min, max)) if min == max => Stage::CanFinish,
            Some(_) | None => Stage::InProgress,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Stage::Finished => "finished",
            Stage::InProgress => "under-way",
            Stage::CanFinish => "can-finish",
        }
    }

    const fn description(self) -> &'static str {
        match self {
            Stage::Finished => {
                "Nothing to do: the cluster uses the latest version its nodes support."
            }
            Stage::InProgress => {
                "In progress: nodes run different versions, or one is unreachable. Each can still be rolled \
                 back to the older version."
            }
            Stage::CanFinish => {
                "All nodes run the new version. Each can still be rolled back until you run \
                 `quorate upgrade finish`."
            }
        }
    }
}

/// Returns a reminder to finish the upgrade, if all nodes have been upgraded.
pub(in crate::cli) fn hint(status: &v1::StatusResponse) -> Option<&'static str> {
    let stage = Stage::from_status(status);
    (stage == Stage::CanFinish).then_some(stage.description())
}

async fn status(session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let status = client.admin().status().await?;
    let stage = Stage::from_status(&status);
    if output.is_json() {
        let nodes = status.nodes.iter().map(|node| {
            json!({
                "id": node.id,
                "reachable": node.reachable,
                "version": node.version,
                "knows_version": node.reachable.then_some(node.knows_version),
            })
        });
        output.json(&json!({
            "cluster_version": status.cluster_version,
            "stage": stage.name(),
            "nodes": nodes.collect::<Vec<_>>(),
        }))?;
        return output.flush();
    }
    let row = |node: &v1::NodeStatus| {
        let if_reachable = |text: String| if node.reachable { text } else { "-".to_owned() };
        [
            node.id.to_string(),
            if_reachable(node.version.clone()),
            if_reachable(node.knows_version.to_string()),
        ]
    };
    output.line(format_args!("{}\n", stage.description()))?;
    output.line(format_args!("cluster version {}\n", status.cluster_version))?;
    let rows = status.nodes.iter().map(row);
    output.line(table(&["node", "program", "knows version"], rows))?;
    output.flush()
}

async fn finish(session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let version = client.admin().finish_upgrade().await?;
    output.text_or_json(
        format_args!("the cluster is at version {version}, the latest that its nodes support"),
        &json!({"cluster_version": version}),
    )?;
    output.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(cluster_version: u32, known: &[Option<u32>], expected: Stage) {
        let node = |known: &Option<u32>| v1::NodeStatus {
            reachable: known.is_some(),
            knows_version: known.unwrap_or(0),
            ..v1::NodeStatus::default()
        };
        let status = v1::StatusResponse {
            cluster_version,
            nodes: known.iter().map(node).collect(),
            ..v1::StatusResponse::default()
        };
        assert_eq!(Stage::from_status(&status), expected, "{known:?}");
    }

    #[test]
    fn upgrade_can_finish_once_all_nodes_are_upgraded() {
        check(5, &[Some(5), Some(5)], Stage::Finished);
        check(0, &[Some(5), Some(0)], Stage::InProgress);
        check(0, &[Some(5), None], Stage::InProgress);
        check(0, &[Some(5), Some(5)], Stage::CanFinish);
    }
}
