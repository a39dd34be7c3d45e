//! `quorate import SNAPSHOT.db` and `quorate import --from-etcd`.

use std::io::Seek;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use quorate_backup::etcd::{
    ImportSummary, ImportTarget, Login, Source, import_live, import_snapshot,
};
use quorate_backup::{BackupError, Observer};
use quorate_client::Admin;
use quorate_cluster::catalog::KEYSPACE_DEFAULT;
use quorate_transfer::{Input, is_zip, unzip_snapshot};
use quorate_types::parse_duration;
use serde_json::json;

use super::meter::ProgressMeter;
use crate::cli::access::password;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::signal::stop_signals;

const PEM_MAX_BYTES: u64 = 1 << 20;

#[derive(Args, Debug)]
pub(in crate::cli) struct EtcdArgs {
    /// Copy a running etcd cluster into keyspace `etcd`, and follow its changes until Ctrl-C or SIGTERM. If a
    /// member fails, the import continues with the next one
    #[arg(long, value_name = "ENDPOINT,...", value_delimiter = ',')]
    from_etcd: Vec<String>,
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
    /// Authenticate to etcd as this user, with a password
    #[arg(long, value_name = "USER", requires_all = ["from_etcd", "etcd_password_file"])]
    etcd_user: Option<String>,
    /// Read that user's password from the first line of a file, or `-` for standard input
    #[arg(long, value_name = "FILE", requires = "etcd_user")]
    etcd_password_file: Option<PathBuf>,
    /// Accept an etcd snapshot without a checksum, such as `member/snap/db` of a stopped member
    #[arg(long, conflicts_with = "from_etcd")]
    skip_hash_check: bool,
    /// Import from an etcd with authentication even if this cluster is open to every client
    #[arg(long)]
    without_access_control: bool,
}

impl EtcdArgs {
    /// Reads the credentials for the running etcd.
    fn source(&self) -> Result<Source, CliError> {
        let identity = self.cert.as_ref().zip(self.key.as_ref());
        let identity = identity.map(|(cert, key)| input::read_identity(cert, key, PEM_MAX_BYTES));
        let ca = self.cacert.as_deref().map(|path| input::read_pem(path, PEM_MAX_BYTES));
        let password = self.etcd_password_file.as_deref().map(password::from_file);
        let login = self.etcd_user.clone().zip(password.transpose()?);
        Ok(Source::new(
            &self.from_etcd,
            ca.transpose()?.as_deref(),
            identity.transpose()?.as_deref(),
            login.map(|(user, password)| Login { user, password }),
        )?)
    }
}

/// Waits for the signal to switch over. Before this is called, a signal aborts the import as usual.
async fn wait_for_switch_signal(meter: &ProgressMeter) {
    let Ok(mut signals) = stop_signals() else {
        return std::future::pending().await;
    };
    meter.on_message(
        "caught up with etcd, and following it: stop its clients, then press Ctrl-C to switch",
    );
    signals.next().await;
}

/// Whether an input is an etcd snapshot, or an archive that should contain one.
pub(in crate::cli) fn is_snapshot(input: &Input) -> bool {
    is_zip(input.name()) || quorate_backup::etcd::is_snapshot(&input.path())
}

/// Imports a snapshot, which may be in a zip archive. The extracted copy has no name, so it cannot outlive the
/// process.
async fn import_file(
    admin: &Admin,
    input: &Input,
    allow_no_checksum: bool,
    target: ImportTarget<'_>,
    meter: &ProgressMeter,
) -> Result<ImportSummary, CliError> {
    let (mut path, mut copy) = (input.path(), None);
    if is_zip(input.name()) {
        let dir = std::env::temp_dir();
        let failed = |error| CliError::file("extract a snapshot to", &dir, error);
        let copy = copy.insert(tempfile::tempfile_in(&dir).map_err(failed)?);
        unzip_snapshot(&path, copy, &dir)?;
        // On macOS, opening the descriptor's path shares its offset.
        copy.rewind().map_err(failed)?;
        path = format!("/dev/fd/{}", copy.as_raw_fd()).into();
    }
    let imported = import_snapshot(admin, &path, allow_no_checksum, target, meter);
    imported.await.map_err(|mut error| {
        if let BackupError::Corrupt { name: text, .. }
        | BackupError::Refused { problem: text, .. } = &mut error
            && path != input.name()
        {
            let name = format!("the snapshot in {}", input.name().display());
            *text = text.replace(&*path.to_string_lossy(), &name);
        }
        error.into()
    })
}

pub(in crate::cli) async fn run(
    snapshot: Option<Input>,
    args: EtcdArgs,
    session: Session,
) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let keyspace = match client.keyspace_name() {
        KEYSPACE_DEFAULT => "etcd",
        named => named,
    };
    let target = ImportTarget { keyspace, without_access_control: args.without_access_control };
    let (admin, meter) = (client.admin(), ProgressMeter::show("importing", None));
    let ImportSummary { revision, leases } = match snapshot {
        Some(input) => import_file(&admin, &input, args.skip_hash_check, target, &meter).await?,
        None => {
            let source = args.source()?;
            let switch =
                (wait_for_switch_signal(&meter), args.switch_after.unwrap_or(Duration::MAX));
            import_live(&admin, &source, target, switch, &meter).await?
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
