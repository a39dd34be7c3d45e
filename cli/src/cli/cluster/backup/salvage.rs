//! `quorate salvage`: runs temporary nodes on loopback and loads the salvaged data into them.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use quorate_backup::salvage::{RangeLoss, Salvage};
use quorate_client::connection::Connection;
use quorate_client::{Admin, ClientOptions};
use quorate_cluster::version::CLUSTER_VERSION;
use quorate_types::Timestamp;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use super::meter::ProgressMeter;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;
use crate::cli::output::table::table;
use crate::cli::signal::stop_signals;
use crate::dev::{DEV_NODES_MAX, Topology, certificates, tls_options};

const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Log file of the new nodes while they are being loaded.
const LOG_NAME: &str = "nodes.log";

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate salvage /mnt/node-1 /mnt/node-4 --to salvaged

Stop the surviving nodes first. Their data directories are not modified. The command reports what
each range may have lost.")]
pub(in crate::cli) struct SalvageArgs {
    /// Data directories of all surviving nodes
    #[arg(required = true, value_name = "DIR")]
    dirs: Vec<PathBuf>,
    /// New directory for the new nodes' data directories: node-1, node-2, …
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Number of nodes in the new cluster [default: same as the old cluster, at most 9]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(DEV_NODES_MAX)))]
    nodes: Option<u16>,
}

pub(in crate::cli) async fn run(args: SalvageArgs, mut output: Output) -> Result<(), CliError> {
    let to = &args.to;
    let write_error = |error| CliError::file("write to", to, error);
    if fs::read_dir(to).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(CliError::refused(
            Exit::Condition,
            format!("{} is not empty", to.display()),
            "specify a new directory",
        ));
    }
    let existing_ancestor = std::path::absolute(to)
        .map_err(write_error)?
        .ancestors()
        .find_map(|dir| dir.canonicalize().ok())
        .unwrap_or_default();
    if args
        .dirs
        .iter()
        .any(|dir| dir.canonicalize().is_ok_and(|dir| existing_ancestor.starts_with(dir)))
    {
        return Err(CliError::usage(
            "--to is inside a directory that is being salvaged",
            "specify a directory outside of it",
        ));
    }
    fs::create_dir_all(to).map_err(write_error)?;
    // The node directories get their final names only once all of them are complete.
    let work = tempfile::TempDir::with_prefix_in("unfinished-", to).map_err(write_error)?;
    let meter = ProgressMeter::show("salvaging", None);
    let salvage = Salvage::open(&args.dirs, &work.path().join("copies"), &meter).await?;
    let cluster = salvage.catalog().saved().cluster;
    let old_node_count = salvage.catalog().nodes().iter().filter(|node| !node.removed).count();
    let nodes =
        args.nodes.unwrap_or(u16::try_from(old_node_count).unwrap_or(u16::MAX).min(DEV_NODES_MAX));
    let mut topology = Topology::plan(nodes, 0, 0, &[], work.path())?;
    topology.nodes.iter_mut().for_each(|node| node.etcd = None);
    // Access control is enabled last. Until then, temporary certificates keep other local users out.
    topology.certs_dir = certificates(work.path(), true)?;
    let mut signals = stop_signals()?;
    let children = start(&topology, &cluster, work.path()).map_err(write_error)?;
    let filled = tokio::select! {
        filled = async { Ok(salvage.load(&wait_until_ready(&topology, work.path()).await?, &meter).await?) } => filled,
        () = signals.next() => Err(CliError::refused(Exit::Failed, "interrupted", "nothing was created")),
    };
    for mut child in children {
        // Waiting closes the child's standard input, which makes it shut down.
        child.wait().await.map_err(write_error)?;
    }
    let (losses, may_lack_keyspaces) = (salvage.losses(), salvage.may_lack_keyspaces());
    salvage.close().await;
    drop(meter);
    filled?;
    for node in &topology.nodes {
        fs::rename(&node.dir, to.join(node.dir.file_name().unwrap_or_default()))
            .map_err(write_error)?;
    }
    File::open(to).and_then(|dir| dir.sync_all()).map_err(write_error)?;
    report(&losses, may_lack_keyspaces, (&cluster, nodes, to), &mut output)
}

fn start(topology: &Topology, cluster: &str, work: &Path) -> std::io::Result<Vec<Child>> {
    let log = File::create(work.join(LOG_NAME))?;
    let started = topology.nodes.iter().map(|node| {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(
            topology.arguments(node).iter().filter(|argument| !argument.starts_with("--cluster=")),
        );
        command.args(["--stdin-watch", &format!("--cluster={cluster}")]);
        // Variables in the environment are meant for other nodes.
        command
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log.try_clone()?)
            .spawn()
    });
    started.collect()
}

async fn wait_until_ready(topology: &Topology, work: &Path) -> Result<Admin, CliError> {
    let connection = Connection {
        options: ClientOptions { endpoints: topology.endpoints(), ..ClientOptions::default() },
        tls: topology.certs_dir.as_deref().map(tls_options),
        access_token: None,
    };
    let admin = connection.client()?.admin();
    let waiting = async {
        while admin.finish_upgrade().await.ok() != Some(CLUSTER_VERSION.0) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(START_TIMEOUT, waiting).await.is_err() {
        let log = fs::read_to_string(work.join(LOG_NAME)).unwrap_or_default();
        return Err(CliError::refused(
            Exit::Failed,
            format!("the new nodes failed to start:\n{log}"),
            "",
        ));
    }
    Ok(admin)
}

fn describe_loss(loss: &RangeLoss) -> String {
    if loss.surviving == 0 {
        return "all keys".to_owned();
    }
    let strong = loss.writes_after.map(|after| match after.0 {
        0 => "any write: none was found".to_owned(),
        _ => format!("writes after {}", Timestamp::from(after).to_rfc3339()),
    });
    let nodes: Vec<String> = loss.lost_nodes.iter().map(ToString::to_string).collect();
    let eventual = (!nodes.is_empty())
        .then(|| format!("eventual values that only node {} had", nodes.join(" or ")));
    strong
        .into_iter()
        .chain(eventual)
        .reduce(|argument, other| format!("{argument}; {other}"))
        .unwrap_or("nothing".to_owned())
}

fn report(
    losses: &[RangeLoss],
    may_lack_keyspaces: bool,
    (cluster, nodes, to): (&str, u16, &Path),
    output: &mut Output,
) -> Result<(), CliError> {
    let keys = |loss: &RangeLoss| {
        format!("{}..{}", loss.keys.0.escape_ascii(), loss.keys.1.escape_ascii())
    };
    let rows = losses.iter().map(|loss| {
        [
            loss.keyspace.clone(),
            loss.range.to_string(),
            keys(loss),
            format!("{} of {}", loss.surviving, loss.replicas),
            describe_loss(loss),
        ]
    });
    let mut lines = vec![
        table(&["keyspace", "range", "keys", "replicas", "may have lost"], rows).to_string(),
        String::new(),
    ];
    if losses.iter().any(|loss| loss.writes_after.is_some()) {
        lines.push(
            "Where writes were lost, a multi-range transaction may be partially applied."
                .to_owned(),
        );
    }
    if may_lack_keyspaces {
        lines.push("The latest changes to keyspaces and users may be missing.".to_owned());
    }
    let dir = to.display();
    lines.push(match cluster {
        "dev" => format!("Start it: quorate dev --nodes {nodes} --dir {dir}"),
        _ => format!("Start each of its {nodes} node(s): quorate server --cluster {cluster} --id N --dir {dir}/node-N --listen HOST:PORT --peer ID=HOST:PORT …"),
    });
    let ranges = losses.iter().map(|loss| {
        json!({
            "keyspace": loss.keyspace,
            "range": loss.range,
            "keys": keys(loss),
            "replicas": loss.replicas,
            "replicas_left": loss.surviving,
            "may_have_lost_writes_after": loss.writes_after,
            "may_have_lost_eventual_values_of": loss.lost_nodes,
        })
    });
    let ranges: Value = ranges.collect();
    output.text_or_json(lines.join("\n"), &json!({"cluster": cluster, "nodes": nodes, "may_lack_keyspaces": may_lack_keyspaces, "ranges": ranges}))?;
    output.flush()
}
