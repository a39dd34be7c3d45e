//! `quorate config quota`: limits on the keys under a prefix.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::{Client, KeyspaceChange};
use quorate_proto::v1::PrefixUse;
use quorate_types::PrefixQuota;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::super::error::CliError;
use super::super::exit::Exit;
use super::super::global::Session;
use super::super::output::Output;
use super::schema::prefix_of;
use crate::cli::output::table::table;

/// Maximum time to wait for a range's leader to enforce a quota, which normally takes moments.
const ENFORCEMENT_TIMEOUT: Duration = Duration::from_secs(5);
const ENFORCEMENT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Subcommands of `quorate config quota`.
#[derive(Debug, Subcommand)]
pub(in crate::cli) enum QuotaCommand {
    /// Limit the number and total size of the keys under a prefix
    Set(SetArgs),
    /// Show quotas and their current usage
    Show(ShowArgs),
    /// Remove the quota of a prefix
    Drop(DropArgs),
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate config quota set app --max-keys 1000 --max-bytes 1048576

Strong writes are checked against the quota in log order, so two concurrent writers cannot both
pass at the limit. A write that would grow the prefix beyond its quota is rejected (exit code 1).
Deletes and writes that do not increase usage always succeed. An omitted limit is removed. Size
counts keys and current values, not old versions. Eventual writes are never rejected, and are
counted once they are committed to the log. The prefix's configuration history is limited
separately, to 16 times the quota plus 10,000 keys and 4 MiB.

Quotas require an ordered keyspace in strong or mixed mode.")]
pub(in crate::cli) struct SetArgs {
    /// Key prefix
    prefix: OsString,
    /// Maximum number of keys
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max_keys: Option<u64>,
    /// Maximum total size of keys and values
    #[arg(
        long,
        value_name = "BYTES",
        required_unless_present = "max_keys",
        value_parser = crate::cli::size::parse_at_least::<1>
    )]
    max_bytes: Option<u64>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate config quota show
  quorate config quota show app")]
pub(in crate::cli) struct ShowArgs {
    /// Key prefix [default: all quotas of the keyspace]
    prefix: Option<OsString>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate config quota drop app")]
pub(in crate::cli) struct DropArgs {
    /// Key prefix
    prefix: OsString,
}

pub(super) async fn run(command: QuotaCommand, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    match command {
        QuotaCommand::Set(args) => set(args, &client, &mut output).await?,
        QuotaCommand::Show(args) => show(args, &client, &mut output).await?,
        QuotaCommand::Drop(args) => remove(args, &client, &mut output).await?,
    }
    output.flush()
}

/// Adds up the usage of the quotas that the leaders of all the keyspace's ranges count.
async fn usages(client: &Client) -> Result<Vec<PrefixUse>, CliError> {
    let ranges = client.admin().ranges(client.keyspace_name(), false).await?;
    let mut ranges = ranges.into_iter().map(|range| range.quotas);
    let mut totals = ranges.next().unwrap_or_default();
    let quota_of = |usage: &PrefixUse| (usage.prefix.clone(), usage.max_keys, usage.max_bytes);
    for usages in ranges {
        totals.retain_mut(|total| {
            let Some(usage) = usages.iter().find(|it| quota_of(it) == quota_of(total)) else {
                return false;
            };
            total.keys += usage.keys;
            total.bytes += usage.bytes;
            true
        });
    }
    Ok(totals)
}

/// The prefixes whose quota is saved but missing from `usages`, because it waits for merges or for a leader.
async fn pending_prefixes(client: &Client, usages: &[PrefixUse]) -> Result<Vec<String>, CliError> {
    let keyspace = client.admin().keyspace(client.keyspace_name()).await?;
    let options = keyspace.and_then(|keyspace| keyspace.options);
    let saved = options.into_iter().flat_map(|options| options.quotas);
    Ok(saved
        .filter(|quota| usages.iter().all(|usage| usage.prefix != quota.prefix))
        .map(|quota| quota.prefix)
        .collect())
}

async fn change(client: &Client, prefix: &str, quota: PrefixQuota) -> Result<(), CliError> {
    let change =
        KeyspaceChange { quotas: vec![(prefix.to_owned(), quota)], ..KeyspaceChange::default() };
    client.admin().alter_keyspace(client.keyspace_name(), change).await?;
    Ok(())
}

/// Waits until a quota is enforced or removed. Returns its usage if it is enforced.
async fn wait_until_enforced(
    client: &Client,
    prefix: &str,
    quota: Option<PrefixQuota>,
) -> Result<Option<PrefixUse>, CliError> {
    let deadline = Instant::now() + ENFORCEMENT_TIMEOUT;
    loop {
        let usages = usages(client).await?;
        let found = usages.into_iter().find(|usage| usage.prefix == prefix);
        let limits = found
            .as_ref()
            .map(|usage| PrefixQuota { max_keys: usage.max_keys, max_bytes: usage.max_bytes });
        if limits == quota {
            return Ok(found);
        }
        if Instant::now() > deadline {
            return Ok(None);
        }
        sleep(ENFORCEMENT_POLL_INTERVAL).await;
    }
}

async fn set(args: SetArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let prefix = prefix_of(&args.prefix)?;
    let quota = PrefixQuota {
        max_keys: args.max_keys.unwrap_or(0),
        max_bytes: args.max_bytes.unwrap_or(0),
    };
    change(client, &prefix, quota).await?;
    match wait_until_enforced(client, &prefix, Some(quota)).await? {
        Some(usage) => print(output, &[usage]),
        None => {
            output.notice(
                "the quota is saved but not enforced yet: a range has no leader tracking it",
            );
            Ok(())
        }
    }
}

async fn show(args: ShowArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let filter = args.prefix.as_ref().map(prefix_of).transpose()?;
    let mut usages = usages(client).await?;
    let mut pending = pending_prefixes(client, &usages).await?;
    if let Some(filter) = filter {
        usages.retain(|usage| usage.prefix == filter);
        pending.retain(|prefix| *prefix == filter);
        if usages.is_empty() && pending.is_empty() {
            return Err(no_quota(&filter));
        }
    }
    for prefix in pending {
        output.notice(&format!(
            "the quota for {prefix:?} is saved, but waits for a range merge or a leader; see `quorate ranges`"
        ));
    }
    print(output, &usages)
}

fn print(output: &mut Output, usages: &[PrefixUse]) -> Result<(), CliError> {
    if output.is_json() {
        return usages.iter().try_for_each(|usage| output.json(&as_json(usage)));
    }
    let format_usage = |used: u64, limit: u64| match limit {
        0 => used.to_string(),
        limit => format!("{used} of {limit}"),
    };
    let rows = usages.iter().map(|usage| {
        [
            String::from_utf8_lossy(&usage.prefix).into_owned(),
            format_usage(usage.keys, usage.max_keys),
            format_usage(usage.bytes, usage.max_bytes),
        ]
    });
    output.line(table(&["prefix", "keys", "bytes"], rows))
}

fn as_json(usage: &PrefixUse) -> Value {
    json!({
        "prefix": String::from_utf8_lossy(&usage.prefix),
        "keys": usage.keys,
        "bytes": usage.bytes,
        "max_keys": usage.max_keys,
        "max_bytes": usage.max_bytes,
    })
}

fn no_quota(prefix: &str) -> CliError {
    CliError::refused(
        Exit::NotFound,
        format!("no quota for {prefix:?}"),
        "`quorate config quota show` lists all quotas",
    )
}

async fn remove(args: DropArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let prefix = prefix_of(&args.prefix)?;
    let usages = usages(client).await?;
    let is_enforced = usages.iter().any(|usage| usage.prefix == prefix);
    if !is_enforced && !pending_prefixes(client, &usages).await?.contains(&prefix) {
        return Err(no_quota(&prefix));
    }
    change(client, &prefix, PrefixQuota::default()).await?;
    wait_until_enforced(client, &prefix, None).await?;
    let message = format!("removed the quota for {prefix:?}");
    output.text_or_json(message, &json!({"prefix": prefix}))
}
