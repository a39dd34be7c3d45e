//! `quorate sql`: runs statements from arguments, a file or a shell, or serves PostgreSQL clients.

mod print;
mod shell;

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_client::connection::Connection;
use quorate_server::address::HostPort;
use quorate_server::server::{ServerError, listen};
use quorate_sql::{Outcome, Session, Statement};
use quorate_types::Revision;

use super::point_in_time::parse_point_in_time;
use crate::cli::access::password;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::input;
use crate::cli::output::{Format, Output};
use crate::cli::signal::stop_signals;

/// Maximum size of a SQL script.
const SCRIPT_MAX_BYTES: u64 = 16 << 20;
/// With less memory, a sort fails before it can spill to disk.
const MEMORY_MIN_BYTES: u64 = 64 << 20;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate sql \"SELECT key, value FROM default WHERE key LIKE 'fruit/%'\"
  quorate sql 'SELECT city, count(*) FROM users GROUP BY city' --level stale --output csv
  quorate sql 'SELECT * FROM users' --output parquet > users.parquet
  quorate sql                              # a shell
  quorate sql --listen 127.0.0.1:5432      # for psql, drivers and BI tools

Each keyspace is a table, with the columns key, value, revision, and the fields of its JSON values.")]
pub(in crate::cli) struct SqlArgs {
    /// Statements, separated by `;` [default: start a shell, or read standard input]
    #[arg(conflicts_with_all = ["file", "listen", "password_file", "insecure"])]
    query: Option<String>,
    /// Read the statements from a file
    #[arg(short, long, value_name = "FILE", conflicts_with = "listen")]
    file: Option<PathBuf>,
    /// Consistency level: linearizable, bounded:5s, stale, eventual:one|quorum|all|2, or a fallback list with
    /// timeouts such as 'linearizable@200ms > stale' [default: each keyspace's level]
    #[arg(long, value_name = "LEVEL")]
    level: Option<String>,
    /// Read as of a revision, a time with a time zone, or a relative time such as -10s
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    at: Option<String>,
    /// In CSV, do not put `'` before text that a spreadsheet would evaluate as a formula
    #[arg(long, conflicts_with = "listen")]
    raw_csv: bool,
    /// Memory limit shared by all queries; a query that exceeds it is aborted
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 512 << 20,
        value_parser = crate::cli::size::parse_at_least::<MEMORY_MIN_BYTES>
    )]
    memory_max_bytes: u64,
    /// Serve the PostgreSQL protocol on this address until stopped
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<HostPort>,
    /// Require PostgreSQL clients to send the password in the first line of this file
    #[arg(long, value_name = "FILE", requires = "listen")]
    password_file: Option<PathBuf>,
    /// Allow listening on non-loopback addresses, although this port has no TLS
    #[arg(long, requires = "listen")]
    insecure: bool,
}

pub(in crate::cli) async fn run(
    args: SqlArgs,
    connection: Connection,
    mut output: Output,
) -> Result<(), CliError> {
    quorate_sql::limit_memory(args.memory_max_bytes)?;
    let has_credentials = connection.tls.is_some() || connection.access_token.is_some();
    let revision = |text: &str| parse_point_in_time(text).map(|moment| Revision(moment.0));
    let mut session = Session::new(connection.client()?, revision);
    for (name, value) in [("level", &args.level), ("at", &args.at)] {
        if let Some(value) = value {
            session.set_default(name, value)?;
        }
    }
    if let Some(address) = &args.listen {
        if has_credentials && args.password_file.is_none() {
            return Err(CliError::usage(
                "any client that can reach the port would read with your credentials",
                "set a password with --password-file FILE",
            ));
        }
        return serve(address, &args, session, &output).await;
    }
    if output.format == Format::Parquet && output.is_terminal() {
        let hint = "redirect it to a file: … --output parquet > result.parquet";
        return Err(CliError::usage("cannot write Parquet to a terminal", hint));
    }
    output.raw_csv = args.raw_csv;
    let text = match (args.query, args.file) {
        (Some(query), _) => query,
        (None, Some(path)) => input::read_text(&path, SCRIPT_MAX_BYTES)?,
        (None, None) if std::io::stdin().is_terminal() => return shell::run(session, output).await,
        (None, None) => input::read_text(Path::new("-"), SCRIPT_MAX_BYTES)?,
    };
    execute(&text, &mut session, &mut output).await
}

/// Runs statements until one fails.
async fn execute(text: &str, session: &mut Session, output: &mut Output) -> Result<(), CliError> {
    let mut has_result = false;
    for statement in Statement::parse(text)? {
        if let Outcome::Rows(mut rows) = session.execute(&statement, &[]).await? {
            if std::mem::replace(&mut has_result, true) && output.format == Format::Parquet {
                let hint = "the first result was written; run `quorate sql` once per query";
                return Err(CliError::usage("a Parquet file holds one result", hint));
            }
            print::rows(&mut rows, output).await?;
            session.finish(&rows);
        }
    }
    Ok(())
}

async fn serve(
    address: &HostPort,
    args: &SqlArgs,
    session: Session,
    output: &Output,
) -> Result<(), CliError> {
    let password = args.password_file.as_deref().map(password::from_file).transpose()?;
    if password.as_deref() == Some("") {
        return Err(CliError::usage(
            "the password is empty",
            "the password must be in the first line of the file",
        ));
    }
    let mut stop = stop_signals()?;
    let listener = listen(address, args.insecure).await.map_err(|error| match error {
        ServerError::Exposed { .. } => CliError::usage(
            format!("{address} is outside loopback, and this port has no TLS"),
            "run `quorate sql --listen` on the same machine as its clients, or use --insecure on a \
             trusted network",
        ),
        other => other.into(),
    })?;
    let bound = listener.local_addr();
    let bound = bound.map_err(|error| CliError::refused(Exit::Failed, error.to_string(), ""))?;
    output.notice(&format!("ready: psql postgresql://{bound}/quorate"));
    tokio::select! {
        () = quorate_sql::postgres::serve(listener, session, password) => {}
        () = stop.next() => {}
    }
    Ok(())
}
