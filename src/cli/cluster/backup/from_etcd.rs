//! `quorate import SNAPSHOT.db` and `quorate import --from-etcd`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use quorate_backup::Observer;
use quorate_backup::etcd::{ImportSummary, Source, import_live, import_snapshot};
use quorate_cluster::catalog::KEYSPACE_DEFAULT;
use quorate_types::parse_duration;
use serde_json::json;

use super::meter::ProgressMeter;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::signal::StopSignals;

const PEM_MAX_BYTES: u64 = 1 << 20;

#[derive(Args, Debug)]
pub(in crate::cli) struct EtcdArgs {
    /// Copy a running etcd cluster into keyspace `etcd`, and follow its changes until Ctrl-C or SIGTERM
    #[arg(long, value_name = "ENDPOINT")]
    from_etcd: Option<String>,
    /// Switch over automatically once etcd has had no changes for this long
    #[arg(long, value_name = "DURATION", requires = "from_etcd", value_parser = parse_duration)]
    switch_after: Option<Duration>,
    /// CA certificate for verifying etcd, as in etcdctl
    #[arg(long, value_name = "FILE", requires = "from_etcd")]
    cacert: Option<PathBuf>,
    /// Client certificate for etcd
    #[arg(long, value_name = "FILE", requires_all = ["from_etcd", "key"])]
    cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

fn read_pem(path: Option<PathBuf>) -> Result<Option<String>, CliError> {
    let Some(path) = path else { return Ok(None) };
    let text = quorate_documents::into_text(input::read_file(&path, PEM_MAX_BYTES)?);
    text.map(Some).map_err(|error| {
        CliError::usage(
            format!("{}: {error}", path.display()),
            "the file must be in PEM format",
        )
    })
}

/// Waits for the signal to switch over. Before this is called, a signal aborts the import as usual.
async fn wait_for_switch_signal(meter: &ProgressMeter) {
    let Ok(mut signals) = StopSignals::listen() else {
        return std::future::pending().await;
    };
    meter.on_message(
        "caught up with etcd, and following it: stop its clients, then press Ctrl-C to switch",
    );
    signals.next().await;
}

pub(in crate::cli) async fn run(
    snapshot: Option<PathBuf>,
    args: EtcdArgs,
    session: Session,
) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let keyspace = match client.keyspace_name() {
        KEYSPACE_DEFAULT => "etcd",
        named => named,
    };
    let (admin, meter) = (client.admin(), ProgressMeter::show("importing", None));
    let ImportSummary { revision, leases } = match snapshot {
        Some(path) => import_snapshot(&admin, &path, keyspace, &meter).await?,
        None => {
            let identity = read_pem(args.cert)?
                .zip(read_pem(args.key)?)
                .map(|(cert, key)| format!("{cert}\n{key}"));
            let source = Source::new(
                &args.from_etcd.unwrap_or_default(),
                read_pem(args.cacert)?.as_deref(),
                identity.as_deref(),
            )?;
            let switch = (
                wait_for_switch_signal(&meter),
                args.switch_after.unwrap_or(Duration::MAX),
            );
            import_live(&admin, &source, keyspace, switch, &meter).await?
        }
    };
    drop(meter);
    let text = format!(
        "imported etcd's keys as of revision {revision} and {leases} lease(s) into keyspace {keyspace}; \
         users were not imported"
    );
    output.text_or_json(
        text,
        &json!({"keyspace": keyspace, "revision": revision, "leases": leases}),
    )?;
    output.flush()
}
