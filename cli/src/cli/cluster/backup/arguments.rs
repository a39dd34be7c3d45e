//! Arguments of `quorate backup`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, ArgAction, Args, Subcommand};
use quorate_backup::restore::RestoreOptions;
use quorate_backup::{Archive, BackupWriter, Key, Observer};
use quorate_client::Admin;
use quorate_types::parse_duration;

use crate::cli::error::CliError;
use crate::cli::global::{ExplicitKeyspaces, KEYSPACE, parse_keyspace};
use crate::cli::input;
use crate::cli::kv::point_in_time::PointInTime;

const KEY_FILE_MAX_BYTES: u64 = 4096;
const INTERVAL_MIN: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum BackupCommand {
    /// Back up all keyspaces at one point in time; later runs are incremental
    #[command(after_help = "Example:
  quorate backup create /backups
  quorate backup create s3://bucket/quorate --key-file backup.key --keyspace orders

The cluster keeps serving clients during a backup. Run the command again to resume an interrupted
backup. If the backup lacks anything, it is kept, and the command exits with code 6.")]
    Create {
        #[command(flatten)]
        save: SaveArgs,
        /// Start a new full backup, independent of earlier ones
        #[arg(long)]
        full: bool,
        /// Start a new full backup if the last one was started at least this long ago
        #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = parse_duration)]
        full_every: Duration,
    },
    /// Back up continuously, for point-in-time recovery
    #[command(
        after_help = "Example:\n  quorate backup follow s3://bucket/quorate\n\nRuns until stopped. A restart within an hour leaves no gap in the backup."
    )]
    Follow {
        #[command(flatten)]
        save: SaveArgs,
        /// Interval at which changes are saved
        #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_interval)]
        every: Duration,
        /// Interval between full backups, which let older ones expire
        #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = parse_interval)]
        full_every: Duration,
    },
    /// List the backups in a location
    #[command(after_help = "Example:\n  quorate backup list /backups")]
    List {
        #[command(flatten)]
        place: LocationArgs,
    },
    /// Show a backup's contents and the points in time that it can restore
    #[command(after_help = "Example:\n  quorate backup describe /backups")]
    Describe {
        #[command(flatten)]
        place: LocationArgs,
        /// Backup ID [default: the latest]
        id: Option<String>,
    },
    /// Read backups in full and compare them with digests taken at the source; needs no cluster
    #[command(
        after_help = "Example:\n  quorate backup verify /backups\n\nIf a file is corrupt, a keyspace differs from its source, or --secret-keys lacks a key, reports\nit and exits with code 7."
    )]
    Verify {
        #[command(flatten)]
        place: LocationArgs,
        /// Backup ID [default: all]
        id: Option<String>,
        /// Also check that this file has the keys that the secrets need
        #[arg(long, value_name = "FILE", env = "QUORATE_SECRET_KEYS")]
        secret_keys: Option<PathBuf>,
    },
    /// Restore keyspaces into a new cluster, or alongside existing keyspaces
    Restore(RestoreArgs),
    /// Remove old backups; the newest is always kept
    #[command(after_help = "Example:\n  quorate backup expire /backups --older-than 30d")]
    Expire {
        #[command(flatten)]
        place: LocationArgs,
        /// Remove backups whose latest restore point is older than this
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        older_than: Duration,
        /// Show what would be removed, without removing it
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Args, Debug)]
pub(in crate::cli) struct LocationArgs {
    /// Backup location: a directory, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH
    url: String,
    /// File with the backup encryption key: one line of at least 32 random characters
    #[arg(long, value_name = "FILE", env = "QUORATE_BACKUP_KEY_FILE")]
    key_file: Option<PathBuf>,
}

impl LocationArgs {
    pub(super) fn open(&self, create: bool) -> Result<Archive, CliError> {
        let key = match &self.key_file {
            Some(path) => Some(Key::from_file(&input::read_file(path, KEY_FILE_MAX_BYTES)?)?),
            None => None,
        };
        Ok(Archive::open(&self.url, key, create)?)
    }
}

#[derive(Args, Debug)]
#[command(arg = keyspaces_argument())]
pub(in crate::cli) struct SaveArgs {
    #[command(flatten)]
    pub(super) place: LocationArgs,
    #[command(flatten)]
    keyspaces: ExplicitKeyspaces,
    /// Read rate limit in MiB per second, or 0 for no limit
    #[arg(long, value_name = "MIB", default_value_t = 32)]
    rate: u32,
    /// Accept a backup that lacks the users, which only an administrator may read, or eventual writes that an
    /// unreachable node may have, or a keyspace that is being restored
    #[arg(long)]
    pub(super) allow_incomplete: bool,
}

impl SaveArgs {
    pub(super) fn saver<'a>(
        &self,
        admin: Admin,
        archive: &'a Archive,
        full_every: Duration,
        observer: &'a dyn Observer,
    ) -> Result<BackupWriter<'a>, CliError> {
        let mut keyspaces = self
            .keyspaces
            .0
            .iter()
            .map(|name| validate_keyspace(name))
            .collect::<Result<Vec<_>, _>>()?;
        keyspaces.sort();
        Ok(BackupWriter {
            admin,
            archive,
            keyspaces,
            bytes_per_second: u64::from(self.rate) << 20,
            full_every,
            observer,
        })
    }
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate backup restore /backups --dry-run
  quorate backup restore /backups --at 2026-12-24T12:15:00Z --keyspace orders=orders-before

A restore never writes to a keyspace that contains keys: restore under another name, or drop the
existing keyspace. Client requests are rejected until the restore is complete. Session tokens,
causal contexts and watches from before the restore remain invalid.

If the source had access control, the restore adds its users and enables it first, so run it as one
of the source's administrators.")]
#[command(arg = keyspaces_argument())]
pub(in crate::cli) struct RestoreArgs {
    #[command(flatten)]
    pub(super) place: LocationArgs,
    /// Backup ID; required if the location has backups of several clusters [default: the latest that
    /// covers the restore point]
    id: Option<String>,
    /// Restore point: a time with a time zone, a revision, or a relative time such as -10m [default: latest]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = PointInTime::parse)]
    at: Option<PointInTime>,
    #[command(flatten)]
    keyspaces: ExplicitKeyspaces,
    /// Restore only keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Restore keyspaces even if they differ from the digests taken at the source
    #[arg(long)]
    ignore_digests: bool,
    /// Leave this cluster open to every client, even if the source had access control
    #[arg(long)]
    without_access_control: bool,
    /// Also restore the users, passwords, tokens and permissions that were revoked after the restore point
    #[arg(long)]
    with_revoked: bool,
    /// Run all checks and show what would be restored, without changing anything
    #[arg(long)]
    pub(super) dry_run: bool,
}

impl RestoreArgs {
    pub(super) fn choice(&self) -> Result<RestoreOptions, CliError> {
        let keyspaces = self.keyspaces.0.iter().map(|argument| {
            let (old, new) = argument.split_once('=').unwrap_or((argument, argument));
            Ok((validate_keyspace(old)?, validate_keyspace(new)?))
        });
        Ok(RestoreOptions {
            id: self.id.clone(),
            at: self.at.map(|point| point.at),
            is_wall_time: self.at.is_some_and(|point| point.is_wall_time),
            keyspaces: keyspaces.collect::<Result<_, CliError>>()?,
            prefix: self.prefix.as_deref().map(input::argument).unwrap_or_default(),
            counts_keys: self.dry_run,
            ignores_digests: self.ignore_digests,
            without_access_control: self.without_access_control,
            with_revoked: self.with_revoked,
        })
    }
}

fn validate_keyspace(name: &str) -> Result<String, CliError> {
    parse_keyspace(name).map_err(|problem| CliError::usage(problem, ""))
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text).map_err(|error| error.to_string())?;
    if interval < INTERVAL_MIN {
        return Err(format!("the minimum is {INTERVAL_MIN:?}"));
    }
    Ok(interval)
}

/// Replaces the global `--keyspace`, which takes one valid name. [`ExplicitKeyspaces`] reads its values.
fn keyspaces_argument() -> Arg {
    Arg::new(KEYSPACE).long(KEYSPACE).value_name("NAME").action(ArgAction::Append).help(
        "Only this keyspace, or OLD=NEW to rename it in a restore; may be repeated [default: all]",
    )
}
