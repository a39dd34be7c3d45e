//! `quorate keyspace`: create, alter, list, show, drop.

use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::{Client, KeyspaceChange, MaintenanceChange};
use quorate_proto::v1;
use quorate_server::admin::as_json::geography_as_json;
use quorate_types::{
    Api, ConflictPolicy, KeyspaceOptions, Mode, Partitioning, Splitting, format_duration,
    parse_duration,
};
use serde_json::{Value, json};

use crate::cli::confirm::ConfirmArgs;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::output::Output;
use crate::cli::output::table::table;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum KeyspaceCommand {
    /// Create a keyspace
    Create(CreateArgs),
    /// Change a keyspace's replication, history, expiry and limits
    Alter(AlterArgs),
    /// List all keyspaces
    #[command(after_help = "Example:\n  quorate keyspace list")]
    List,
    /// Show one keyspace's options
    #[command(after_help = "Example:\n  quorate keyspace show default")]
    Show {
        /// Keyspace name
        name: String,
    },
    /// Drop a keyspace and all its data
    #[command(after_help = "Example:
  quorate keyspace drop orders

On a terminal, asks for confirmation unless --yes is given.")]
    Drop {
        /// Keyspace name
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate keyspace create orders --mode strong --partitioning 'hash(16)' --history 1h")]
pub(in crate::cli) struct CreateArgs {
    /// Keyspace name: 1 to 128 characters from a-z 0-9 . _ -
    name: String,
    /// strong, mixed or eventual; determines the supported levels [default: mixed; strong for the etcd API]
    #[arg(long)]
    mode: Option<Mode>,
    /// Client API to serve: quorate or etcd
    #[arg(long, default_value_t)]
    api: Api,
    /// Conflict policy for concurrent writes: siblings, last_write_wins, counter, set or map
    #[arg(long)]
    conflict: Option<ConflictPolicy>,
    /// Partitioning scheme: ordered or hash(N)
    #[arg(long)]
    partitioning: Option<Partitioning>,
    /// Replicas per key [default: 3, or fewer until the cluster has three nodes; 5 to survive a region]
    #[arg(long, value_name = "N")]
    replication: Option<u8>,
    #[command(flatten)]
    limits: LimitArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate keyspace alter orders --history 1h --value-max-bytes 4194304

Options that are not specified keep their current values.")]
pub(in crate::cli) struct AlterArgs {
    /// Keyspace name
    name: String,
    /// Replicas per key; they are added or removed in the background
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    replication: Option<u8>,
    #[command(flatten)]
    limits: LimitArgs,
}

/// Options that can be altered after creation.
#[derive(Args, Debug)]
struct LimitArgs {
    /// How long superseded versions remain readable [new keyspaces: 5m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    history: Option<Duration>,
    /// Default TTL for keys written without a TTL or lease; 0 disables expiry [new keyspaces: 0]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Maximum key size [new keyspaces: 4096]
    #[arg(long, value_name = "BYTES", value_parser = crate::cli::size::parse::<u32>)]
    key_max_bytes: Option<u32>,
    /// Maximum value size, up to 16 MiB [new keyspaces: 1 MiB]
    #[arg(long, value_name = "BYTES", value_parser = crate::cli::size::parse::<u32>)]
    value_max_bytes: Option<u32>,
    /// Range split policy: by-hand, auto (the cluster also splits large ranges) or never [new keyspaces:
    /// auto, where possible]
    #[arg(long, value_name = "POLICY")]
    split: Option<Splitting>,
    /// Keep keys in one range if they are equal up to the first SEPARATOR; '' allows splits anywhere
    #[arg(long, value_name = "SEPARATOR")]
    together: Option<String>,
    /// Maximum total size of keys and values; 0 means no quota [new keyspaces: 0]
    #[arg(long = "quota", value_name = "BYTES", value_parser = crate::cli::size::parse::<u64>)]
    quota_bytes: Option<u64>,
    /// Evict the least recently written keys above this size (eventual keyspaces); 0 disables eviction
    #[arg(long = "evict-above", value_name = "BYTES", value_parser = crate::cli::size::parse::<u64>)]
    evict_above_bytes: Option<u64>,
    /// Failure domain whose loss the keyspace must survive; none gives no guarantee
    #[arg(long, value_name = "DOMAIN", value_parser = ["zone", "region", "none"])]
    survive: Option<String>,
    /// Region for range leaders; auto places them near the writers [new keyspaces: auto]
    #[arg(long, value_name = "REGION")]
    leaders: Option<String>,
    /// Serve linearizable reads without a round trip; correct only while clocks differ by at most this much;
    /// 0 disables
    #[arg(long, value_name = "CLOCK_BOUND", value_parser = parse_duration)]
    lease_reads: Option<Duration>,
}

impl CreateArgs {
    fn options(&self) -> KeyspaceOptions {
        let defaults = KeyspaceOptions::default();
        KeyspaceOptions {
            mode: self.mode.unwrap_or(match self.api {
                Api::Quorate => defaults.mode,
                Api::Etcd => Mode::Strong,
            }),
            api: self.api,
            conflict: self.conflict.unwrap_or(defaults.conflict),
            partitioning: self.partitioning.unwrap_or(defaults.partitioning),
            replication: self.replication.unwrap_or(defaults.replication),
            history: self.limits.history.unwrap_or(defaults.history),
            ttl_default: self.limits.ttl.filter(|ttl| !ttl.is_zero()),
            key_max_bytes: self.limits.key_max_bytes.unwrap_or(defaults.key_max_bytes),
            value_max_bytes: self.limits.value_max_bytes.unwrap_or(defaults.value_max_bytes),
            quota_bytes: self.limits.quota_bytes.filter(|quota| *quota > 0),
            ..defaults
        }
    }
}

impl LimitArgs {
    fn geography(&self) -> Option<v1::Geography> {
        let empty_if = |given: &Option<String>, unset: &str| {
            given.clone().map(|text| if text == unset { String::new() } else { text })
        };
        let millis =
            |bound: Duration| u32::try_from(bound.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX);
        let geography = v1::Geography {
            survive: empty_if(&self.survive, "none"),
            leaders: empty_if(&self.leaders, "auto"),
            lease_reads_ms: self.lease_reads.map(millis),
        };
        (geography != v1::Geography::default()).then_some(geography)
    }

    fn maintenance(&self) -> MaintenanceChange {
        MaintenanceChange {
            splitting: self.split,
            together: self.together.clone(),
            evict_above_bytes: self.evict_above_bytes,
            geography: self.geography(),
        }
    }

    fn change(&self) -> KeyspaceChange {
        KeyspaceChange {
            history: self.history,
            ttl: self.ttl,
            key_max_bytes: self.key_max_bytes,
            value_max_bytes: self.value_max_bytes,
            quota_bytes: self.quota_bytes,
            schemas: Vec::new(),
            quotas: Vec::new(),
        }
    }
}

pub(in crate::cli) async fn run(
    command: KeyspaceCommand,
    session: Session,
) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    match command {
        KeyspaceCommand::Create(args) => {
            let admin = client.admin();
            let (options, maintenance) = (args.options(), args.limits.maintenance());
            let mut created = if args.replication.is_some() {
                admin.create_keyspace_with_defaults(&args.name, &options, maintenance).await?
            } else {
                admin.create_growing_keyspace(&args.name, &options, maintenance).await?
            };
            // The request cannot tell a chosen history from the default one.
            if options.api == Api::Etcd
                && args.limits.history.is_some()
                && !created.compacts_automatically
            {
                let change =
                    KeyspaceChange { history: args.limits.history, ..KeyspaceChange::default() };
                created = admin
                    .alter_keyspace_replicated(&args.name, 0, change, MaintenanceChange::default())
                    .await?;
            }
            warn_of_unused_options(&mut output, &created, args.limits.history, args.conflict);
            print_one(&mut output, &created, "created")?;
        }
        KeyspaceCommand::Alter(args) => alter(args, &client, &mut output).await?,
        KeyspaceCommand::List => list(&client, &mut output).await?,
        KeyspaceCommand::Show { name } => {
            let Some(found) = client.admin().keyspace(&name).await? else {
                return Err(CliError::refused(
                    Exit::NotFound,
                    format!("no keyspace {name}"),
                    "`quorate keyspace list` shows the existing keyspaces",
                ));
            };
            print_one(&mut output, &found, "")?;
        }
        KeyspaceCommand::Drop { name, confirm } => {
            let question = format!("Permanently drop keyspace {name} and all its keys?");
            if !confirm.confirm(&output, &question)? {
                return Ok(());
            }
            client.admin().drop_keyspace(&name).await?;
            let object = json!({"name": name, "dropped": true});
            output.text_or_json(format_args!("dropped {name}"), &object)?;
        }
    }
    output.flush()
}

async fn alter(args: AlterArgs, client: &Client, output: &mut Output) -> Result<(), CliError> {
    let change = args.limits.change();
    let maintenance = args.limits.maintenance();
    if args.replication.is_none()
        && change == KeyspaceChange::default()
        && maintenance == MaintenanceChange::default()
    {
        let hint = "specify at least one of --history, --ttl, --key-max-bytes, --value-max-bytes, --quota, \
                    --split, --together, --evict-above, --survive, --leaders, --lease-reads, --replication";
        return Err(CliError::usage("nothing to change", hint));
    }
    let admin = client.admin();
    let altered = admin
        .alter_keyspace_replicated(&args.name, args.replication.unwrap_or(0), change, maintenance)
        .await?;
    if args.replication.is_some() {
        output.notice("replicas change in the background; `quorate ranges` shows them");
    }
    warn_of_unused_options(output, &altered, args.limits.history, None);
    print_one(output, &altered, "altered")
}

/// Reports given options that the keyspace's mode does not use. Every keyspace stores them, and earlier
/// releases accepted them, so they are not errors.
fn warn_of_unused_options(
    output: &mut Output,
    keyspace: &v1::Keyspace,
    history: Option<Duration>,
    conflict: Option<ConflictPolicy>,
) {
    let mode = keyspace.options.as_ref().and_then(|it| it.mode.parse().ok());
    if mode == Some(Mode::Eventual) && history.is_some_and(|history| !history.is_zero()) {
        output.notice("--history has no effect in mode eventual, which keeps no old versions");
    }
    if mode == Some(Mode::Strong) && conflict.is_some_and(ConflictPolicy::is_typed) {
        output.notice(
            "--conflict has no effect in mode strong; counters, sets and maps need mode mixed or eventual",
        );
    }
}

async fn list(client: &Client, output: &mut Output) -> Result<(), CliError> {
    let keyspaces = client.admin().list_keyspaces().await?;
    if output.is_json() {
        let list: Vec<Value> = keyspaces.iter().map(as_json).collect();
        return output.json(&json!({"keyspaces": list}));
    }
    let rows = keyspaces.iter().map(|keyspace| {
        let options = keyspace.options.clone().unwrap_or_default();
        [
            keyspace.name.clone(),
            keyspace.id.to_string(),
            options.mode,
            options.conflict,
            options.partitioning,
            options.replication.to_string(),
            // One word, because scripts split these rows at spaces.
            effective_history(keyspace).unwrap_or_else(|| "manual".to_owned()),
            keyspace.ranges.len().to_string(),
        ]
    });
    let headers = ["name", "id", "mode", "conflict", "partitioning", "copies", "history", "ranges"];
    output.line(table(&headers, rows))
}

/// How long old versions are kept. An etcd keyspace ignores its option until that is set explicitly.
fn effective_history(keyspace: &v1::Keyspace) -> Option<String> {
    let options = keyspace.options.clone().unwrap_or_default();
    (options.api != "etcd" || keyspace.compacts_automatically).then(|| history(options.history_ms))
}

fn history(millis: Option<u64>) -> String {
    let duration = millis.map_or(KeyspaceOptions::default().history, Duration::from_millis);
    format_duration(duration)
}

fn as_json(keyspace: &v1::Keyspace) -> Value {
    let options = keyspace.options.clone().unwrap_or_default();
    let defaults = KeyspaceOptions::default();
    let history_ms = u64::try_from(defaults.history.as_millis()).unwrap_or(u64::MAX);
    json!({
        "name": keyspace.name,
        "id": keyspace.id,
        "mode": options.mode,
        "conflict": options.conflict,
        "partitioning": options.partitioning,
        "replication": options.replication,
        "api": api_of(&options),
        "history_ms": options.history_ms.unwrap_or(history_ms),
        "ttl_ms": options.ttl_ms.unwrap_or(0),
        "key_max_bytes": options.key_max_bytes.unwrap_or(defaults.key_max_bytes),
        "value_max_bytes": options.value_max_bytes.unwrap_or(defaults.value_max_bytes),
        "quota_bytes": options.quota_bytes.unwrap_or(0),
        "evict_above_bytes": keyspace.evict_above_bytes,
        "ranges": keyspace.ranges,
        "split": split_of(keyspace),
        "together": keyspace.together,
        "geography": keyspace.geography.as_ref().map(geography_as_json),
    })
}

fn split_of(keyspace: &v1::Keyspace) -> &str {
    match keyspace.split.as_str() {
        "" => Splitting::ByHand.as_str(),
        split => split,
    }
}

fn api_of(options: &v1::KeyspaceOptions) -> &str {
    match options.api.as_str() {
        "" => Api::Quorate.as_str(),
        api => api,
    }
}

/// Prints a keyspace's options, or only the action performed on it if there was one.
fn print_one(output: &mut Output, keyspace: &v1::Keyspace, action: &str) -> Result<(), CliError> {
    let value = as_json(keyspace);
    if output.is_json() {
        return output.json(&value);
    }
    if !action.is_empty() {
        return output.line(format_args!("{action} {}", keyspace.name));
    }
    let options = keyspace.options.clone().unwrap_or_default();
    let or_none = |millis: Option<u64>| match millis.unwrap_or(0) {
        0 => "none".to_owned(),
        millis => format_duration(Duration::from_millis(millis)),
    };
    let api = api_of(&options).to_owned();
    let size = |bytes| match bytes {
        0 => "none".to_owned(),
        bytes => crate::cli::output::table::bytes(bytes),
    };
    let geography = keyspace.geography.clone().unwrap_or_default();
    let or =
        |given: &str, otherwise: &str| if given.is_empty() { otherwise } else { given }.to_owned();
    let rows = [
        ("name", keyspace.name.clone()),
        ("id", keyspace.id.to_string()),
        ("mode", options.mode),
        ("conflict", options.conflict),
        ("partitioning", options.partitioning),
        ("api", api),
        ("together", or(&keyspace.together, "none")),
        ("copies", options.replication.to_string()),
        ("survives", or(geography.survive(), "no promise")),
        ("leaders", or(geography.leaders(), "auto")),
        ("lease reads", or_none(geography.lease_reads_ms.map(u64::from))),
        ("history", effective_history(keyspace).unwrap_or_else(|| "until compacted".to_owned())),
        ("ttl", or_none(options.ttl_ms)),
        ("longest key", value["key_max_bytes"].to_string()),
        ("longest value", value["value_max_bytes"].to_string()),
        ("quota", size(options.quota_bytes.unwrap_or(0))),
        ("evict above", size(keyspace.evict_above_bytes)),
        ("ranges", format!("{:?}", keyspace.ranges)),
        ("split", split_of(keyspace).to_owned()),
    ];
    for (name, text) in rows {
        output.line(format_args!("{name:<14}{text}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspaces_have_the_fields_that_scripts_read() {
        let keyspace = v1::Keyspace {
            name: "orders".to_owned(),
            id: 3,
            options: Some(v1::KeyspaceOptions {
                mode: "strong".to_owned(),
                conflict: "siblings".to_owned(),
                partitioning: "hash(2)".to_owned(),
                replication: 3,
                history_ms: Some(0),
                ..v1::KeyspaceOptions::default()
            }),
            ranges: vec![4, 5],
            ..v1::Keyspace::default()
        };
        assert_eq!(
            as_json(&keyspace),
            json!({"name":"orders","id":3,"mode":"strong","conflict":"siblings",
                   "partitioning":"hash(2)","replication":3,"api":"quorate","history_ms":0,"ttl_ms":0,
                   "key_max_bytes":4096,"value_max_bytes":1_048_576,"quota_bytes":0,"evict_above_bytes":0,
                   "ranges":[4,5],"split":"by-hand","together":"","geography":null})
        );
    }
}
