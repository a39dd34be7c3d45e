//! `quorate import SNAPSHOT.db` and `quorate import --from-etcd`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use quorate_backup::Observer;
use quorate_backup::etcd::{Imported, Source, import_live, import_snapshot};
use quorate_cluster::catalog::KEYSPACE_DEFAULT;
use quorate_types::parse_duration;
use serde_json::json;

use super::meter::Meter;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::signal::StopSignals;

const PEM_MAX_BYTES: u64 = 1 << 20;

#[derive(Args, Debug)]
pub(in crate::cli) struct EtcdArgs {
    /// Copy a living etcd into keyspace `etcd`, and keep up with it until Ctrl-C or SIGTERM
    #[arg(long, value_name = "ENDPOINT")]
    from_etcd: Option<String>,
    /// Switch by itself once nothing has changed in etcd for so long
    #[arg(long, value_name = "DURATION", requires = "from_etcd", value_parser = parse_duration)]
    switch_after: Option<Duration>,
    /// etcd's certificate authority, as etcdctl takes it
    #[arg(long, value_name = "FILE", requires = "from_etcd")]
    cacert: Option<PathBuf>,
    /// A client's certificate for etcd
    #[arg(long, value_name = "FILE", requires_all = ["from_etcd", "key"])]
    cert: Option<PathBuf>,
    /// Its key
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

fn pem(path: Option<PathBuf>) -> Result<Option<String>, CliError> {
    let Some(path) = path else { return Ok(None) };
    let text = quorate_documents::into_text(input::read_file(&path, PEM_MAX_BYTES)?);
    text.map(Some).map_err(|error| {
        CliError::usage(format!("{}: {error}", path.display()), "it is to be in PEM")
    })
}

/// Until then a signal ends the import, as it ends any command.
async fn told_to_switch(meter: &Meter) {
    let Ok(mut signals) = StopSignals::listen() else {
        return std::future::pending().await;
    };
    meter.remark(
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
    let (admin, meter) = (client.admin(), Meter::show("importing", None));
    let Imported { revision, leases } = match snapshot {
        Some(path) => import_snapshot(&admin, &path, keyspace, &meter).await?,
        None => {
            let identity = pem(args.cert)?
                .zip(pem(args.key)?)
                .map(|(cert, key)| format!("{cert}\n{key}"));
            let source = Source::new(
                &args.from_etcd.unwrap_or_default(),
                pem(args.cacert)?.as_deref(),
                identity.as_deref(),
            )?;
            let switch = (
                told_to_switch(&meter),
                args.switch_after.unwrap_or(Duration::MAX),
            );
            import_live(&admin, &source, keyspace, switch, &meter).await?
        }
    };
    drop(meter);
    let text = format!(
        "keyspace {keyspace} has etcd's keys as of revision {revision}, and {leases} lease(s); not its users"
    );
    output.either(
        text,
        &json!({"keyspace": keyspace, "revision": revision, "leases": leases}),
    )?;
    output.flush()
}
