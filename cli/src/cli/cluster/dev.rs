//! `quorate dev`: arguments and terminal output.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

use clap::{Args, Subcommand};
use quorate_etcd::ETCD_KEYSPACE_DEFAULT;
use tokio::sync::Mutex;

use super::dev_faults::{self, FaultCommand};
use super::dev_test::{self, TestArgs};
use crate::cli::error::CliError;
use crate::cli::global::ENDPOINT_DEFAULT;
use crate::cli::global::GlobalArgs;
use crate::cli::saved_context::SavedContexts;
use crate::cli::signal::stop_signals;
use crate::dev::{self, Console, DEV_USER, DevOptions, Topology};

/// The default port of etcd clients.
const ETCD_PORT_DEFAULT: u16 = 2379;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate dev
  quorate dev --secure --dir /tmp/secure
  quorate dev --nodes 5 --dir /tmp/cluster --port 0 --ready-file ready.json
  quorate dev partition 1 2,3   # in another terminal; `quorate dev heal` undoes it
  quorate dev test -- pytest    # run your own tests under faults

Node N listens on PORT+2(N-1) for gRPC and on the next port for HTTP. Ctrl-C stops all nodes. The
data in DIR is kept, and the same command restarts the cluster.")]
pub(in crate::cli) struct DevArgs {
    #[command(subcommand)]
    command: Option<DevCommand>,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value = "3")]
    nodes: u16,
    /// Data directory for all nodes [default: quorate-dev; quorate-test for `test`]
    #[arg(long, value_name = "DIR", global = true)]
    dir: Option<PathBuf>,
    /// First port; 0 picks free ports
    #[arg(long, value_name = "PORT", default_value = "7450")]
    port: u16,
    /// First port for etcd clients; node N uses PORT+2(N-1), and 0 picks free ports [default: 2379; 0 if
    /// --port is 0]
    #[arg(long, value_name = "PORT")]
    etcd_port: Option<u16>,
    /// Create a CA, certificates and an initial user in DIR/certs, and enable access control
    #[arg(long)]
    secure: bool,
    /// Write endpoints and nodes to this file as JSON once a linearizable put has succeeded
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum DevCommand {
    /// Run a command repeatedly against throwaway clusters with faults, and report what its requests met
    Test(TestArgs),
    #[command(flatten)]
    Fault(FaultCommand),
}

pub(in crate::cli) async fn run(args: DevArgs, global: GlobalArgs) -> Result<(), CliError> {
    let is_test = matches!(args.command, Some(DevCommand::Test(_)));
    let dir =
        args.dir.unwrap_or_else(|| if is_test { "quorate-test" } else { "quorate-dev" }.into());
    match args.command {
        Some(DevCommand::Test(test)) => return dev_test::run(test, &dir, global.output()).await,
        Some(DevCommand::Fault(command)) => return dev_faults::run(command, &dir, global).await,
        None => {}
    }

    // Shared between the waits for the first and the second signal.
    let signals = Arc::new(Mutex::new(stop_signals()?));
    let options = DevOptions {
        nodes: args.nodes,
        dir,
        port: args.port,
        etcd_port: args.etcd_port.unwrap_or(match args.port {
            0 => 0,
            _ => ETCD_PORT_DEFAULT,
        }),
        secure: args.secure,
        ready_file: args.ready_file,
    };
    let stop_signal = || {
        let signals = Arc::clone(&signals);
        async move { signals.lock().await.next().await }
    };
    dev::run(options, Arc::new(Terminal), stop_signal).await?;
    Ok(())
}

struct Terminal;

impl Console for Terminal {
    fn ready(&self, topology: &Topology, pids: &[u32]) {
        let program = std::env::args().next().unwrap_or_default();
        let saved = SavedContexts::load();
        let has_context = saved.is_ok_and(|saved| saved.current.is_some());
        let text = welcome(topology, pids, &program, has_context);
        // A closed terminal does not stop the cluster.
        let _ = io::stdout().lock().write_all(text.as_bytes());
    }

    fn warn(&self, text: &str) {
        // A closed terminal does not stop the cluster.
        let _ = writeln!(io::stderr().lock(), "{text}");
    }
}

fn welcome(topology: &Topology, pids: &[u32], program: &str, has_context: bool) -> String {
    let rows = topology.nodes.iter().zip(pids).map(|(node, pid)| {
        [
            node.id.to_string(),
            node.listen.to_string(),
            node.http.to_string(),
            node.etcd.map_or("-".to_owned(), |etcd| etcd.to_string()),
            pid.to_string(),
            node.dir.display().to_string(),
        ]
    });
    let table =
        crate::cli::output::table::table(&["node", "grpc", "http", "etcd", "pid", "dir"], rows);
    let endpoints = topology.endpoints().join(",");
    let flag = match topology.endpoints().first() {
        // A saved context would override the default endpoint.
        Some(first) if first == ENDPOINT_DEFAULT && !has_context => String::new(),
        _ => format!(" --endpoints {endpoints}"),
    };
    let certs = topology.certs_dir.as_ref();
    let certs = certs.map(|dir| quorate_lab::shell_argument(&dir.to_string_lossy()));
    let etcd = match (topology.etcd_endpoints().first(), &certs) {
        (Some(first), None) => format!("  etcdctl --endpoints {first} put greeting hello\n"),
        (Some(first), Some(dir)) => format!(
            "  etcdctl --endpoints https://{first} --cacert {dir}/ca.crt --cert {dir}/client.{DEV_USER}.crt \
             --key {dir}/client.{DEV_USER}.key put greeting hello\n"
        ),
        (None, _) => String::new(),
    };
    let keyspaces = if etcd.is_empty() {
        String::new()
    } else {
        format!(
            "etcdctl sees another keyspace, `{ETCD_KEYSPACE_DEFAULT}`: it shares no keys with the commands above.\n"
        )
    };
    let scheme = if certs.is_some() { "https" } else { "http" };
    let console = topology.nodes.first().map_or(String::new(), |node| {
        format!("Console, in a browser: {scheme}://{0}/\nPartition this cluster: {scheme}://{0}/#/partitions\n\n", node.http)
    });
    let first = certs.map_or(String::new(), |dir| {
        format!("  export QUORATE_CERTS_DIR={dir} QUORATE_USER={DEV_USER}\n")
    });
    let build = if cfg!(debug_assertions) {
        "This is a debug build. For load and for real data, use `cargo run --release -- dev`.\n"
    } else {
        ""
    };
    format!(
        "Quorate is ready: {} node(s)\n{build}\n{table}\n\n\
         {console}\
         Try, in another terminal:\n{first}  \
         {program} put greeting hello{flag}\n  \
         {program} get greeting{flag}\n  \
         {program} status{flag}\n{etcd}{keyspaces}\
         To fail over when a node is down: export QUORATE_ENDPOINTS={endpoints}\n\n\
         Ctrl-C stops all nodes; the data is kept.\n",
        topology.nodes.len(),
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use std::path::Path;

    #[test]
    fn examples_name_endpoints_that_are_not_the_default() {
        let topology = Topology::plan(1, 0, 0, &[], Path::new("d")).unwrap();
        let endpoint = topology.endpoints()[0].clone();
        let text = welcome(&topology, &[7], "quorate", false);
        let expected = format!("quorate get greeting --endpoints {endpoint}");
        assert!(text.contains(&expected), "{text}");
        let console = format!("browser: http://{}/", topology.nodes[0].http);
        assert!(text.contains(&console), "{text}");
        assert!(text.contains("etcdctl sees another keyspace, `etcd`"), "{text}");
        assert_eq!(text.contains("debug build"), cfg!(debug_assertions), "{text}");
    }
}
