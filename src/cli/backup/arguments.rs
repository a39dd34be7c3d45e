//! What `quorate backup` is told.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, FromArgMatches, Subcommand};
use quorate_backup::restore::Choice;
use quorate_backup::{Archive, Key, Observer, Saver};
use quorate_client::Admin;
use quorate_types::{Timestamp, parse_duration};

use crate::cli::error::CliError;
use crate::cli::global::parse_keyspace;
use crate::cli::input;
use crate::cli::moment::parse_moment;

const KEY_FILE_MAX_BYTES: u64 = 4096;
const INTERVAL_MIN: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum BackupCommand {
    /// Save all keyspaces as of one moment; after the first time only what has changed
    #[command(after_help = "Example:
  quorate backup create /backups
  quorate backup create s3://bucket/quorate --key-file backup.key --keyspace orders

Clients go on meanwhile. One that was broken off goes on when it is run again.")]
    Create {
        #[command(flatten)]
        save: SaveArgs,
        /// Begin a new backup, which needs no earlier one
        #[arg(long)]
        full: bool,
        /// Do so where the last one was begun so long ago
        #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = parse_duration)]
        full_every: Duration,
    },
    /// Keep saving, so that any moment can be restored
    #[command(
        after_help = "Example:\n  quorate backup follow s3://bucket/quorate\n\nIt runs until it is stopped. Started again within an hour, it leaves no gap."
    )]
    Follow {
        #[command(flatten)]
        save: SaveArgs,
        /// How often changes are saved
        #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_interval)]
        every: Duration,
        /// How often a new backup begins, so that old ones can expire
        #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = parse_interval)]
        full_every: Duration,
    },
    /// List the backups in a place
    #[command(after_help = "Example:\n  quorate backup list /backups")]
    List {
        #[command(flatten)]
        place: Place,
    },
    /// Show what a backup has, and which moments it can restore
    #[command(after_help = "Example:\n  quorate backup describe /backups")]
    Describe {
        #[command(flatten)]
        place: Place,
        /// Which one [default: the latest]
        id: Option<String>,
    },
    /// Read all of the backups back, and check it; no cluster is needed
    #[command(
        after_help = "Example:\n  quorate backup verify /backups\n\nIt names what is damaged, and ends with exit code 7 then."
    )]
    Verify {
        #[command(flatten)]
        place: Place,
        /// Which one [default: all]
        id: Option<String>,
    },
    /// Bring keyspaces back: into a new cluster, or beside what is there
    Restore(RestoreArgs),
    /// Remove old backups; the newest always stays
    #[command(after_help = "Example:\n  quorate backup expire /backups --older-than 30d")]
    Expire {
        #[command(flatten)]
        place: Place,
        /// Those whose last moment is older than this
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        older_than: Duration,
        /// Say what would go, and remove nothing
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Args, Debug)]
pub(in crate::cli) struct Place {
    /// A folder, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH
    url: String,
    /// The backups are encrypted with the key in this file: a line of 32 or more random characters
    #[arg(long, value_name = "FILE", env = "QUORATE_BACKUP_KEY_FILE")]
    key_file: Option<PathBuf>,
}

impl Place {
    pub(super) fn open(&self, makes: bool) -> Result<Archive, CliError> {
        let key = match &self.key_file {
            Some(path) => Some(Key::from_file(&input::read_file(
                path,
                KEY_FILE_MAX_BYTES,
            )?)?),
            None => None,
        };
        Ok(Archive::open(&self.url, key, makes)?)
    }
}

#[derive(Args, Debug)]
pub(in crate::cli) struct SaveArgs {
    #[command(flatten)]
    pub(super) place: Place,
    #[command(flatten)]
    keyspaces: TypedKeyspaces,
    /// Read at most so many MiB a second; 0: no limit
    #[arg(long, value_name = "MIB", default_value_t = 32)]
    rate: u32,
}

impl SaveArgs {
    pub(super) fn saver<'a>(
        &self,
        admin: Admin,
        archive: &'a Archive,
        full_every: Duration,
        observer: &'a dyn Observer,
    ) -> Result<Saver<'a>, CliError> {
        let mut keyspaces = self
            .keyspaces
            .0
            .iter()
            .map(|name| checked(name))
            .collect::<Result<Vec<_>, _>>()?;
        keyspaces.sort();
        Ok(Saver {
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

A keyspace that has keys is never written to: give the copy another name, or drop what is there.
Clients are refused until it is whole. Their tokens, contexts and watches from before stay refused.")]
pub(in crate::cli) struct RestoreArgs {
    #[command(flatten)]
    pub(super) place: Place,
    /// Which backup [default: the latest that has the moment]
    id: Option<String>,
    /// A time with its zone, a revision, or how long ago: -10m [default: the last moment]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = parse_moment)]
    at: Option<Timestamp>,
    #[command(flatten)]
    keyspaces: TypedKeyspaces,
    /// The name that the one keyspace gets
    #[arg(long = "as", value_name = "NEW", hide = true)]
    new_name: Option<String>,
    /// Only keys that begin with this
    #[arg(long, value_name = "P")]
    prefix: Option<OsString>,
    /// Check all that is needed, say what would be made, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
}

impl RestoreArgs {
    pub(super) fn choice(&self) -> Result<Choice, CliError> {
        if self.new_name.is_some() && self.keyspaces.0.len() != 1 {
            return Err(CliError::usage(
                "--as names one keyspace",
                "say which one: --keyspace OLD=NEW",
            ));
        }
        let keyspaces = self.keyspaces.0.iter().map(|typed| {
            let (old, new) = typed
                .split_once('=')
                .unwrap_or((typed, self.new_name.as_ref().unwrap_or(typed)));
            Ok((checked(old)?, checked(new)?))
        });
        Ok(Choice {
            id: self.id.clone(),
            at: self.at,
            keyspaces: keyspaces.collect::<Result<_, CliError>>()?,
            prefix: self
                .prefix
                .as_deref()
                .map(input::argument)
                .unwrap_or_default(),
            counts_keys: self.dry_run,
        })
    }
}

fn checked(name: &str) -> Result<String, CliError> {
    parse_keyspace(name).map_err(|problem| CliError::usage(problem, ""))
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text).map_err(|error| error.to_string())?;
    if interval < INTERVAL_MIN {
        return Err(format!("it is at least {INTERVAL_MIN:?}"));
    }
    Ok(interval)
}

/// `--keyspace` where none means all of them: what stands in the environment, and what is usual, does
/// not count.
#[derive(Debug, Default)]
struct TypedKeyspaces(Vec<String>);

const KEYSPACE: &str = "keyspace";

impl FromArgMatches for TypedKeyspaces {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        if matches.value_source(KEYSPACE) != Some(ValueSource::CommandLine) {
            return Ok(Self::default());
        }
        let names = matches.get_many::<String>(KEYSPACE).unwrap_or_default();
        Ok(Self(names.cloned().collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for TypedKeyspaces {
    fn augment_args(command: clap::Command) -> clap::Command {
        command.arg(
            Arg::new(KEYSPACE)
                .long(KEYSPACE)
                .value_name("NAME")
                .action(ArgAction::Append)

                .help("This keyspace alone, in a restore also OLD=NEW; may be repeated [default: all]"),
        )
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}
