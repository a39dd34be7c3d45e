//! `quorate lease`: grant, keep-alive, revoke, show, list.

use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::{Client, Granted, LeaseLost};
use quorate_transfer::display_key;
use quorate_types::{LeaseId, ParseError, Revision, format_duration, parse_duration};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::output::Output;
use crate::cli::output::table::table;
use crate::cli::signal::stop_signals;
use crate::value_json::put_bytes;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum LeaseCommand {
    /// Grant a lease and print its ID
    Grant(GrantArgs),
    /// Keep a lease alive until this command is stopped
    KeepAlive(KeepAliveArgs),
    /// Revoke a lease and delete its keys
    Revoke(RevokeArgs),
    /// Show the remaining time of a lease
    #[command(alias = "timetolive")]
    Show(ShowArgs),
    /// List the leases of the keyspace
    #[command(alias = "ls", after_help = "Example:\n  quorate lease list")]
    List,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate keyspace create jobs --mode strong; export QUORATE_KEYSPACE=jobs
  quorate lease grant 30
  quorate put workers/7 here --lease $(quorate lease grant --ttl 30s)
  quorate lease grant --ttl 30s --id 7

Keys attached to a lease are deleted when it is revoked, or when it is not renewed within its TTL.
They are never deleted earlier, regardless of leader changes and clock errors. A put without a
lease detaches the key.

Leases require a strong or mixed keyspace. In mixed keyspaces, only a linearizable put can attach a
lease, and concurrent values written at an eventual level are not deleted.")]
pub(in crate::cli) struct GrantArgs {
    /// Time to live after each keep-alive, in seconds or with a unit
    #[arg(value_name = "SECONDS", conflicts_with = "ttl", required_unless_present = "ttl")]
    #[arg(value_parser = parse_seconds)]
    seconds: Option<Duration>,
    /// Time to live as a duration, from 1s to 30d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Lease ID: 1 to 16 hexadecimal digits [default: an unused ID]
    #[arg(long, value_name = "ID")]
    id: Option<LeaseId>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate lease keep-alive 00000000000000c7
  quorate lease keep-alive --once 00000000000000c7

Exits with 3 if the lease expires or is revoked. Ctrl-C stops renewing the lease but does not
revoke it.")]
pub(in crate::cli) struct KeepAliveArgs {
    /// Lease ID, as printed by `quorate lease grant`
    id: LeaseId,
    /// Renew the lease once and exit
    #[arg(long)]
    once: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate lease revoke 00000000000000c7

Prints the number of keys deleted.")]
pub(in crate::cli) struct RevokeArgs {
    /// Lease ID, as printed by `quorate lease grant`
    id: LeaseId,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate lease show 00000000000000c7
  quorate lease show --keys 00000000000000c7")]
pub(in crate::cli) struct ShowArgs {
    /// Lease ID, as printed by `quorate lease grant`
    id: LeaseId,
    /// Also list the attached keys
    #[arg(long)]
    keys: bool,
}

pub(in crate::cli) async fn run(command: LeaseCommand, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    match command {
        LeaseCommand::Grant(args) => grant(&args, &client, &mut output).await?,
        LeaseCommand::KeepAlive(args) if args.once => {
            let ttl = renew(&client, args.id).await?;
            print_renewed(&mut output, args.id, ttl)?;
        }
        LeaseCommand::KeepAlive(args) => keep_alive(&args, &client, &mut output).await?,
        LeaseCommand::Revoke(args) => revoke(&args, &client, &mut output).await?,
        LeaseCommand::Show(args) => show(&args, &client, &mut output).await?,
        LeaseCommand::List => list(&client, &mut output).await?,
    }
    output.flush()
}

/// Parses a number of seconds, as etcdctl does, or a duration with a unit.
fn parse_seconds(text: &str) -> Result<Duration, ParseError> {
    text.parse().map(Duration::from_secs).or_else(|_| parse_duration(text))
}

async fn grant(args: &GrantArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let ttl = args.ttl.or(args.seconds).unwrap_or_default();
    let granted = client.grant_lease(ttl, args.id).await?;
    if output.is_json() {
        let mut object = object_with_id(granted.id);
        object.insert("ttl_ms".to_owned(), millis(granted.ttl));
        object.insert("revision".to_owned(), json!(granted.revision.0));
        return output.object(object, &granted.receipt);
    }
    output.line(granted.id)?;
    output.print_receipt(&granted.receipt);
    Ok(())
}

async fn renew(client: &Client, id: LeaseId) -> Result<Duration, CliError> {
    let renewed = client.renew_leases(&[id], None).await?;
    renewed.first().copied().flatten().ok_or_else(|| lease_not_found(id))
}

fn lease_not_found(id: LeaseId) -> CliError {
    CliError::refused(
        Exit::NotFound,
        format!("no lease {id}: it was never granted, was revoked, or has expired"),
        "its keys are deleted; `quorate lease grant` creates a new lease",
    )
}

fn print_renewed(output: &mut Output, id: LeaseId, ttl: Duration) -> Result<(), CliError> {
    if output.is_json() {
        let mut object = object_with_id(id);
        object.insert("ttl_ms".to_owned(), millis(ttl));
        return output.json(&Value::Object(object));
    }
    output.line(format_duration(ttl))
}

async fn keep_alive(
    args: &KeepAliveArgs,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let mut stop = stop_signals()?;
    let requested_at = Instant::now();
    let ttl = renew(client, args.id).await?;
    print_renewed(output, args.id, ttl)?;
    output.flush()?;
    let info = client.lease(args.id, false).await?;
    let granted = Granted {
        id: args.id,
        ttl,
        revision: Revision::ZERO,
        lives_until: requested_at + ttl,
        receipt: info.receipt,
    };
    let mut keeper = client.keep_lease(&granted);
    tokio::select! {
        cause = keeper.lost() => Err(lease_lost_error(args.id, cause)),
        () = stop.next() => Ok(()),
    }
}

/// Converts the loss of a lease into a command error.
pub(in crate::cli) fn lease_lost_error(id: LeaseId, cause: LeaseLost) -> CliError {
    match cause {
        LeaseLost::Over => lease_not_found(id),
        LeaseLost::Silence(error) => CliError::from(error),
    }
}

async fn revoke(args: &RevokeArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let revoked = client.revoke_lease(args.id).await?;
    if output.is_json() {
        let mut object = object_with_id(args.id);
        object.insert("deleted".to_owned(), json!(revoked.deleted));
        return output.object(object, &revoked.receipt);
    }
    output.line(revoked.deleted)?;
    output.print_receipt(&revoked.receipt);
    Ok(())
}

async fn show(args: &ShowArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let lease = client.lease(args.id, args.keys).await?;
    if output.is_json() {
        let mut object = object_with_id(lease.id);
        object.insert("ttl_ms".to_owned(), millis(lease.ttl));
        object.insert("remaining_ms".to_owned(), millis(lease.remaining));
        object.insert("granted".to_owned(), json!(lease.granted.0));
        if args.keys {
            let key = |key| {
                let mut object = Map::new();
                put_bytes(&mut object, "key", key);
                Value::Object(object)
            };
            let keys = lease.keys.iter().map(|one| key(one)).collect();
            object.insert("keys".to_owned(), Value::Array(keys));
        }
        return output.object(object, &lease.receipt);
    }
    let (remaining, ttl) = (lease.remaining, format_duration(lease.ttl));
    let remaining = format_duration(Duration::from_millis(
        u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX),
    ));
    output.line(format!("{remaining} of {ttl}"))?;
    for key in &lease.keys {
        output.line(display_key(key))?;
    }
    output.print_receipt(&lease.receipt);
    Ok(())
}

async fn list(client: &Client, output: &mut Output) -> Result<(), CliError> {
    let leases = client.leases().await?;
    // A lease without a TTL has ended, and only its keys remain.
    let live = leases.iter().filter_map(|lease| Some((lease.id, lease.ttl?, lease.keys.len())));
    if output.is_json() {
        let object = |(id, ttl, keys): (LeaseId, Duration, usize)| json!({"id": id.to_string(), "ttl_ms": millis(ttl), "key_count": keys});
        return output.json(&json!({"leases": live.map(object).collect::<Vec<_>>()}));
    }
    let rows = live.map(|(id, ttl, keys)| [id.to_string(), format_duration(ttl), keys.to_string()]);
    output.line(table(&["lease", "ttl", "keys"], rows))
}

fn object_with_id(id: LeaseId) -> Map<String, Value> {
    let mut object = Map::new();
    object.insert("id".to_owned(), json!(id.to_string()));
    object
}

fn millis(duration: Duration) -> Value {
    json!(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}
