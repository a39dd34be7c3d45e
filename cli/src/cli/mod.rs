//! Command-line interface: command definitions and dispatch.
//!
//! Each command has its own file. It takes its parsed arguments, calls the cluster through the client
//! library, writes results to [`output::Output`], and returns `Ok` or a [`CliError`], which `exit` maps to
//! the process's exit code.

mod access;
mod all_nodes;
mod changes;
mod cluster;
mod completions;
mod config;
mod confirm;
mod descendants;
mod error;
pub mod exit;
mod global;
mod guard;
mod habits;
mod help;
mod input;
mod job;
mod kv;
pub mod output;
mod saved_context;
mod signal;
mod size;
mod usage;
mod verify;
mod version;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use tokio::runtime::{Builder, Runtime};

use access::{audit, cert};
use cluster::{
    advise, backup, dev, explain, keyspace, link, metrics, node, range, ranges, repair, ring,
    server, status, storage, top, upgrade,
};
use config::{exec, flag, render};
pub use error::CliError;
use exit::Exit;
use global::GlobalArgs;
use kv::{
    cas, converge, copy, delete, feed, get, history, index, lease, lock, outcome, put, query,
    resolve, scan, sql, touch, transfer, txn, update, watch,
};
use verify::{bench, jepsen, simulate};

/// A distributed key-value store with per-request consistency levels
#[derive(Debug, Parser)]
#[command(
    name = "quorate",
    version,
    max_term_width = 100,
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = "Example:
  quorate dev                      # run a local cluster (in another terminal)
  quorate put greeting hello
  quorate get greeting

Exit codes: 0 success, 1 failure, 2 usage error, 3 not found, 4 condition not met, 5 unavailable,
6 outcome unknown or partial, 7 data loss. Of the errors, only 6 may have had an effect, and 4 where a
command's help describes one, such as the `else` branch of `txn`."
)]
pub struct Cli {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

/// Top-level subcommands.
#[derive(Debug, Subcommand)]
enum Command {
    /// Run a local cluster in the foreground, one process per node
    Dev(dev::DevArgs),
    /// Run a single node in the foreground
    #[command(after_help = server::EXAMPLE)]
    Server(Box<server::ServerArgs>),
    /// Write a key
    #[command(alias = "set")]
    Put(put::PutArgs),
    /// Read a key
    Get(get::GetArgs),
    /// Delete keys, or all keys with a prefix
    #[command(aliases = ["del", "rm"])]
    Delete(delete::DeleteArgs),
    /// Copy a key, or all keys with a prefix, atomically
    #[command(after_help = copy::EXAMPLE)]
    Cp(copy::CopyArgs),
    /// Move a key, or all keys with a prefix, atomically
    #[command(after_help = copy::EXAMPLE)]
    Mv(copy::CopyArgs),
    /// List keys and values with a prefix, in key order
    Scan(scan::ScanArgs),
    /// List the keys and sub-prefixes one level below a prefix
    Ls(scan::LsArgs),
    /// Look up keys by a secondary index
    Query(query::QueryArgs),
    /// Run a SQL query, open a SQL shell, or serve PostgreSQL clients
    Sql(sql::SqlArgs),
    /// List the committed versions of a key, newest first
    History(history::HistoryArgs),
    /// Stream committed puts and deletes for a prefix
    Watch(watch::WatchArgs),
    /// Deliver changes to a file, pipe or HTTP endpoint, resuming after restarts
    Feed(feed::FeedArgs),
    /// Write a key if its current state matches (compare-and-set)
    Cas(cas::CasArgs),
    /// Set a key's time to live, and keep its value
    Touch(touch::TouchArgs),
    /// Run an atomic transaction: compare, then write
    Txn(txn::TxnArgs),
    /// Increment or decrement a counter
    Incr(update::IncrArgs),
    /// Add elements to a set
    SetAdd(update::SetAddArgs),
    /// Remove elements from a set
    SetRemove(update::SetRemoveArgs),
    /// Set a field of a map
    MapPut(update::MapPutArgs),
    /// Remove fields from a map
    MapRemove(update::MapRemoveArgs),
    /// Show the concurrent values of a key, or replace them with one value
    Resolve(resolve::ResolveArgs),
    /// Look up the outcome of a write whose response was lost
    Outcome(outcome::OutcomeArgs),
    /// Create, alter, list, show and drop keyspaces
    #[command(subcommand)]
    Keyspace(keyspace::KeyspaceCommand),
    /// Create, list and drop secondary indexes
    #[command(subcommand)]
    Index(index::IndexCommand),
    /// Replicate keyspaces between clusters, both ways or to a read-only copy
    #[command(subcommand)]
    Link(link::LinkCommand),
    /// Grant, renew, revoke and inspect leases
    #[command(subcommand)]
    Lease(lease::LeaseCommand),
    /// Run a command while holding a lock
    Lock(lock::LockArgs),
    /// Campaign in an election and stay leader until stopped
    Elect(lock::ElectArgs),
    /// Manage configuration: apply bundles of keys atomically and roll them back
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Run a command with configuration keys as environment variables
    Exec(exec::ExecArgs),
    /// Render a template from configuration keys, once or on every change
    Render(render::RenderArgs),
    /// Set and evaluate feature flags
    #[command(subcommand)]
    Flag(flag::FlagCommand),
    /// Import keys from a directory, a file, or etcd
    Import(transfer::ImportArgs),
    /// Export keys to a directory or a JSON Lines file
    Export(transfer::ExportArgs),
    /// Create, verify and restore backups of keyspaces
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Rebuild a cluster from its data directories after permanent loss of quorum
    Salvage(backup::salvage::SalvageArgs),
    /// Show the status of all nodes
    #[command(alias = "members")]
    Status(status::StatusArgs),
    /// Recommend adding or removing nodes, and other maintenance
    Advise(advise::AdviseArgs),
    /// Show ranges and their replicas
    Ranges(ranges::RangesArgs),
    /// Show each node's share of the ring
    Ring(ring::RingArgs),
    /// Show which levels are available now, their cost and their fault tolerance
    Explain(explain::ExplainArgs),
    /// Print a node's metrics
    Metrics(metrics::MetricsArgs),
    /// Monitor node activity: requests, latency and memory
    Top(top::TopArgs),
    /// Split and merge ranges, and move their replicas
    #[command(subcommand)]
    Range(range::RangeCommand),
    /// Replace, drain, remove and list nodes
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Show the status of a rolling upgrade, or finish it
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Compare and repair the replicas of the eventual store now
    Repair(repair::RepairArgs),
    /// Wait until all primaries have the writes that a session or reader has seen
    Await(converge::AwaitArgs),
    /// Benchmark a cluster
    Bench(bench::BenchArgs),
    /// Create and list TLS certificates for nodes and clients
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Enable or disable access control
    #[command(subcommand)]
    Auth(access::auth::AuthCommand),
    /// Manage users and their roles
    #[command(subcommand)]
    User(access::user::UserCommand),
    /// Manage roles and their permissions
    #[command(subcommand)]
    Role(access::role::RoleCommand),
    /// Create, list and revoke access tokens for applications
    #[command(subcommand)]
    Token(access::token::TokenCommand),
    /// Save a cluster's endpoints and your credentials for later commands
    Login(access::login::LoginArgs),
    /// List saved contexts and select the current one
    #[command(subcommand)]
    Context(saved_context::ContextCommand),
    /// Inspect the data directory of a stopped node
    #[command(subcommand)]
    Storage(storage::StorageCommand),
    /// Verify a node's audit log
    #[command(subcommand)]
    Audit(audit::AuditCommand),
    /// Run fault-injection tests against a cluster, or check recorded histories
    #[command(subcommand)]
    Jepsen(jepsen::JepsenCommand),
    /// Run seeded, deterministic cluster simulations and replay failures
    Simulate(simulate::SimulateArgs),
    /// Generate shell completions
    Completions(completions::CompletionsArgs),
    /// Print this program's version
    #[command(after_help = "Example:\n  quorate version")]
    Version,
}

/// Parses this process's arguments and runs the command.
pub fn main() -> ExitCode {
    if let Some(ended) = guard::main() {
        return ended;
    }
    // On a usage error, clap prints the message and exits with code 2.
    let mut command = help::with_help_and_version(Cli::command());
    let arguments: Vec<_> = std::env::args_os().collect();
    let cli = (command.try_get_matches_from_mut(&arguments))
        .and_then(|mut matches| {
            Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
        })
        .unwrap_or_else(|error| usage::with_tip(error, &command, &arguments).exit());
    match run(cli) {
        Ok(()) => Exit::Done.into(),
        Err(error) => {
            error.report_for(usage::takes_level(&command, &arguments));
            error.exit().into()
        }
    }
}

fn run(cli: Cli) -> Result<(), CliError> {
    if writes_stored_data(&cli.command) {
        let shared = rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO;
        rustix::process::umask(rustix::process::umask(shared) | shared);
    }
    let runtime = DetachedRuntime(Some(runtime(&cli.command)?));
    let entered = runtime.0.as_ref().expect("the runtime is only taken on drop");
    if writes_only_own_state(&cli.command) {
        return entered.block_on(dispatch(cli));
    }
    let changes = cli.global.changes.clone();
    entered.block_on(dispatch(cli)).map_err(|error| changes.qualify(error))
}

/// Whether a command writes only its own locks, reports or position, which do not count as an effect.
fn writes_only_own_state(command: &Command) -> bool {
    matches!(
        command,
        Command::Lock(_)
            | Command::Elect(_)
            | Command::Exec(_)
            | Command::Render(_)
            | Command::Feed(_)
    )
}

/// Whether a command copies stored data to files, which must then be private to their owner. The umask covers
/// the files that libraries create, too. Commands that run the user's programs must not change it.
fn writes_stored_data(command: &Command) -> bool {
    matches!(
        command,
        Command::Backup(_)
            | Command::Salvage(_)
            | Command::Export(_)
            | Command::Feed(_)
            | Command::Sql(_)
            | Command::Config(config::ConfigCommand::Export(_))
    )
}

/// A runtime that shuts down without joining its threads, even after a panic. They may still be blocked on
/// standard input or disk I/O.
struct DetachedRuntime(Option<Runtime>);

impl Drop for DetachedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Builds the server runtime, which runs tasks in wake-up order. By default Tokio runs the most recently
/// woken task first, which takes each request through the whole code path alone. In FIFO order, waiting
/// requests pass each stage together, using less CPU time. Requires the flag in `.cargo/config.toml`.
fn server_runtime_builder(threads: Option<std::num::NonZeroU16>) -> Builder {
    // A thread that blocks hands its tasks to another one, so dozens of threads take turns as workers. While such a
    // thread lives, the allocator keeps a page of 4 MiB for each size of large value that it has allocated.
    const IDLE_THREAD_LIFETIME: std::time::Duration = std::time::Duration::from_millis(10);
    let mut builder = Builder::new_multi_thread();
    builder.thread_keep_alive(IDLE_THREAD_LIFETIME);
    if let Some(threads) = threads {
        builder.worker_threads(threads.get().into());
    }
    #[cfg(tokio_unstable)]
    builder.disable_lifo_slot();
    builder
}

/// Builds the runtime. Commands that send a single request use one thread, which starts faster.
fn runtime(command: &Command) -> Result<Runtime, CliError> {
    let mut builder = match command {
        Command::Server(args) => server_runtime_builder(args.threads()),
        Command::Bench(_)
        | Command::Import(_)
        | Command::Export(_)
        | Command::Backup(_)
        | Command::Salvage(_)
        | Command::Sql(_)
        | Command::Jepsen(_)
        | Command::Simulate(_) => Builder::new_multi_thread(),
        _ => Builder::new_current_thread(),
    };
    builder.enable_all().build().map_err(|error| {
        CliError::refused(Exit::Failed, format!("cannot start the runtime: {error}"), "")
    })
}

async fn dispatch(cli: Cli) -> Result<(), CliError> {
    let global = match &cli.command {
        // These commands do not connect to an existing cluster.
        Command::Dev(_)
        | Command::Server(_)
        | Command::Cert(_)
        | Command::Storage(_)
        | Command::Salvage(_)
        | Command::Audit(_)
        | Command::Jepsen(_)
        | Command::Simulate(_)
        | Command::Completions(_)
        | Command::Version
        | Command::Context(_) => cli.global,
        Command::Login(_) => cli.global.with_saved_context(true)?,
        _ => cli.global.with_saved_context(false)?,
    };
    let is_tabular_format =
        matches!(global.output().format, output::Format::Csv | output::Format::Parquet);
    if is_tabular_format && !matches!(cli.command, Command::Sql(_)) {
        return Err(CliError::usage(
            "only `quorate sql` writes CSV and Parquet",
            "use --output text or --output json",
        ));
    }
    match cli.command {
        Command::Dev(args) => dev::run(args, global).await,
        Command::Server(mut args) => {
            args.certs_dir = global.certs_dir();
            server::run(*args).await
        }
        Command::Cert(command) => {
            cert::run(command, &global.certs_dir_or_default()?, global.output())
        }
        Command::Storage(command) => storage::run(command, global.output()),
        Command::Audit(command) => audit::run(command, global.output()),
        Command::Jepsen(command) => jepsen::run(command, global).await,
        Command::Simulate(args) => simulate::run(&args, global.output()).await,
        Command::Completions(args) => completions::run(&args, global.output()),
        Command::Version => version::run(global.output()),
        Command::Put(args) => put::run(args, global.session()?).await,
        Command::Get(args) => get::run(args, global.session()?).await,
        Command::Delete(args) => delete::run(args, global.session()?).await,
        Command::Cp(args) => copy::run(args, false, global.session()?).await,
        Command::Mv(args) => copy::run(args, true, global.session()?).await,
        Command::Query(args) => query::run(args, global.session()?).await,
        Command::Index(command) => index::run(command, global.session()?).await,
        Command::Scan(args) => scan::run(args, global.session()?).await,
        Command::Ls(args) => scan::run(args.into(), global.session()?).await,
        Command::Sql(args) => sql::run(args, global.connection()?, global.output()).await,
        Command::History(args) => history::run(args, global.session()?).await,
        Command::Watch(args) => watch::run(args, global.session()?).await,
        Command::Feed(args) => feed::run(args, global.session()?).await,
        Command::Cas(args) => cas::run(args, global.session()?).await,
        Command::Touch(args) => touch::run(args, global.session()?).await,
        Command::Txn(args) => txn::run(args, global.session()?).await,
        Command::Incr(args) => update::incr(args, global.session()?).await,
        Command::SetAdd(args) => update::set_add(args, global.session()?).await,
        Command::SetRemove(args) => update::set_remove(args, global.session()?).await,
        Command::MapPut(args) => update::map_put(args, global.session()?).await,
        Command::MapRemove(args) => update::map_remove(args, global.session()?).await,
        Command::Resolve(args) => resolve::run(args, global.session()?).await,
        Command::Outcome(args) => outcome::run(args, global.session()?).await,
        Command::Keyspace(command) => keyspace::run(command, global.session()?).await,
        Command::Link(command) => link::run(command, global.session()?).await,
        Command::Lease(command) => lease::run(command, global.session()?).await,
        Command::Lock(args) => lock::lock(args, global.session()?).await,
        Command::Elect(args) => lock::elect(args, global.session()?).await,
        Command::Config(command) => config::run(command, global.session()?).await,
        Command::Exec(args) => exec::run(args, global.session()?).await,
        Command::Render(args) => render::run(args, global.session()?).await,
        Command::Flag(command) => flag::run(command, global.session()?).await,
        Command::Import(args) => transfer::import(args, global.session()?).await,
        Command::Export(args) => transfer::export(args, global.session()?).await,
        Command::Backup(command) => {
            backup::run(command, global.without_keyspace().session()?).await
        }
        Command::Salvage(args) => backup::salvage::run(args, global.output()).await,
        Command::Status(_) => status::run(global.session()?).await,
        Command::Advise(_) => advise::run(global.session()?).await,
        Command::Ranges(args) => ranges::run(args, global.session()?).await,
        Command::Ring(args) => ring::run(args, global.session()?).await,
        Command::Explain(args) => explain::run(args, global.session()?).await,
        Command::Metrics(args) => {
            let auth = (global.credentials()?, global.access_token()?);
            metrics::run(args, auth, global.session()?).await
        }
        Command::Top(args) => {
            let auth = (global.credentials()?, global.access_token()?);
            top::run(args, auth, global.session()?).await
        }
        Command::Range(command) => range::run(command, global.session()?).await,
        Command::Node(command) => node::run(command, global.session()?).await,
        Command::Upgrade(command) => upgrade::run(command, global.session()?).await,
        Command::Repair(args) => repair::run(args, global.session()?).await,
        Command::Await(args) => converge::run(args, global.session()?).await,
        Command::Auth(command) => access::auth::run(command, global.session()?).await,
        Command::User(command) => access::user::run(command, global.session()?).await,
        Command::Role(command) => access::role::run(command, global.session()?).await,
        Command::Token(command) => access::token::run(command, global.session()?).await,
        Command::Login(args) => access::login::run(args, global).await,
        Command::Context(command) => saved_context::run(command, global.output()),
        Command::Bench(args) => bench::run(args, global.connection()?, global.output()).await,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use clap::CommandFactory;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    /// Clap merges arguments by ID, which is the name of the field. An argument with the ID of a global option
    /// receives that option's default and environment variable, sets it in turn, and removes it from its command.
    #[test]
    fn no_argument_shares_its_id_with_a_global_option() {
        fn shared(command: &clap::Command, path: &str, inherited: &[&str]) -> Vec<String> {
            let (mut found, mut globals) = (Vec::new(), inherited.to_vec());
            for argument in command.get_arguments() {
                let id = argument.get_id().as_str();
                if inherited.contains(&id) {
                    found.push(format!("{path}: {id}"));
                }
                if argument.is_global_set() {
                    globals.push(id);
                }
            }
            for sub in command.get_subcommands() {
                found.extend(shared(sub, &format!("{path} {}", sub.get_name()), &globals));
            }
            found
        }
        // These replace the option on purpose, and read it through `ExplicitKeyspaces`.
        let intended =
            ["create", "follow", "restore"].map(|name| format!("quorate backup {name}: keyspace"));
        assert_eq!(shared(&Cli::command(), "quorate", &[]), intended, "rename the field");
    }

    #[test]
    fn every_command_has_an_example() {
        fn check(command: &clap::Command, path: &str) {
            for sub in command.get_subcommands() {
                let path = format!("{path} {}", sub.get_name());
                if sub.has_subcommands() {
                    check(sub, &path);
                    continue;
                }
                let help = sub.get_after_help().map(ToString::to_string);
                let help = help.unwrap_or_default();
                assert!(
                    help.contains("Example") && help.contains(&path),
                    "`{path} --help` shows no example"
                );
                let long = help.lines().find(|line| line.chars().count() > 100);
                assert_eq!(long, None, "`{path} --help` would wrap this line");
            }
        }
        check(&Cli::command(), "quorate");
    }

    #[test]
    fn usage_shows_arguments_in_the_order_in_which_they_are_read() {
        fn check(command: &mut clap::Command) {
            let usage = command.render_usage().to_string();
            let mut rest = usage.as_str();
            for argument in command.get_positionals() {
                let name = &argument.get_value_names().unwrap()[0];
                let forms = [format!("<{name}>"), format!("[{name}]")];
                let after = forms.iter().find_map(|form| rest.split_once(form));
                rest = after.unwrap_or_else(|| panic!("{name} is out of order: {usage}")).1;
            }
            command.get_subcommands_mut().for_each(check);
        }
        let mut command = Cli::command();
        command.build();
        check(&mut command);
        let missing = parse("quorate put k").unwrap_err().to_string();
        let usage = missing.split_once("Usage:").unwrap().1;
        assert!(usage.find("<KEY>") < usage.find("VALUE"), "{missing}");
        assert!(missing.contains("VALUE"), "{missing}");
    }

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split(' '))
    }

    #[test]
    fn lines_that_scripts_use_parse() {
        for line in [
            "quorate dev --nodes 3 --dir d --port 0 --ready-file f",
            "quorate server --id 1 --dir d --listen 127.0.0.1:7450 --peer 2=127.0.0.1:7452",
            "quorate server --config f.toml",
            "quorate server --id-from-name quorate-0 --dir d",
            "quorate put k v",
            "quorate put k -5",
            "quorate put k v --lease c7",
            "quorate cas k v --absent --lease 00000000000000c7",
            "quorate put k v --lock job=7",
            "quorate delete k --lock job=7",
            "quorate lock job --ttl 5s --wait 0s -- true -x",
            "quorate elect job me",
            "quorate lease grant --ttl 30s --id c7",
            "quorate lease grant 60 --id c7",
            "quorate config quota set app --max-keys 7 --max-bytes 9",
            "quorate config quota show",
            "quorate lease keep-alive c7",
            "quorate lease keep-alive c7 --once",
            "quorate lease revoke c7",
            "quorate lease show c7 --keys",
            "quorate put k -",
            "quorate put k -f file",
            "quorate put k -f -",
            "quorate --endpoints a:1,b:2 put k v --keyspace ks --timeout 5s --output json --receipt",
            "quorate get k --raw --at 7 --level linearizable",
            "quorate get k --level bounded:5s --token f",
            "quorate delete a b c",
            "quorate delete --prefix p",
            "quorate delete k --revision 7",
            "quorate scan",
            "quorate scan p --limit 5 --keys-only --at 7",
            "quorate sql",
            "quorate sql q --level stale --at -10s --output csv",
            "quorate sql -f q.sql --memory-max-bytes 100000000",
            "quorate sql --listen 127.0.0.1:5432 --password-file f",
            "quorate history k",
            "quorate watch",
            "quorate watch p --from 7 --previous --no-deletes --progress 1s --limit 5",
            "quorate watch --key k --output json",
            "quorate watch --start a --end b --no-puts",
            "quorate watch p --tentative",
            "quorate cas k v --revision 7",
            "quorate cas k v --absent",
            "quorate txn f.json",
            "quorate put k v --level eventual:one --context-file f",
            "quorate get k --level eventual:quorum --context-file f",
            "quorate delete k --level eventual:all --context-file f",
            "quorate incr k",
            "quorate incr k -5 --context-file f",
            "quorate set-add k a b",
            "quorate set-remove k a --context-file f",
            "quorate map-put k field v",
            "quorate map-put k field -f file",
            "quorate map-remove k field other",
            "quorate resolve k",
            "quorate resolve k --pick 2",
            "quorate resolve k --value v --level eventual:all",
            "quorate resolve k -f -",
            "quorate resolve k --edit",
            "quorate resolve k --delete",
            "quorate put k v --level eventual:one --await committed",
            "quorate await --token f --timeout 5s",
            "quorate await k --context-file f",
            "quorate await k --context-file f",
            "quorate put k v --context-file f",
            "quorate get k --level session --token f --best-available",
            "quorate ring --ranges",
            "quorate ring --ranges --of ks",
            "quorate outcome r7-00c0ffee00000001-42",
            "quorate keyspace create n --mode strong --partitioning hash(16) --replication 3 --history 5m",
            "quorate keyspace alter n --history 1h",
            "quorate keyspace create n --survive region --leaders eu --lease-reads 100ms",
            "quorate link create east a:1,b:2 --keyspace k",
            "quorate link promote east --force --yes",
            "quorate server --id 1 --dir d --locality region=eu,zone=a",
            "quorate keyspace list",
            "quorate keyspace show n",
            "quorate keyspace drop n",
            "quorate config diff p d --prune --exit-code",
            "quorate config apply p f.yaml --author me -m why --yes",
            "quorate config apply p d --dry-run --no-check --output json",
            "quorate config schema set p f.json",
            "quorate config schema show",
            "quorate config schema drop p",
            "quorate config history p --limit 3",
            "quorate config rollback p",
            "quorate config rollback p 3 --prune -y",
            "quorate config show p --step 3",
            "quorate config show p --layers base,env/prod --explain",
            "quorate resolve k --merge --base 7",
            "quorate config export p d --step 3",
            "quorate exec --prefix p -- env",
            "quorate exec --prefix p --restart --pristine --no-upcase -- sh -c x",
            "quorate exec --prefix p --cache d --level linearizable@1s>cached:1h -- env",
            "quorate render t.j2 out --prefix p",
            "quorate render t.j2 out --on-change x --cache d",
            "quorate flag set f true",
            "quorate flag set f --percent 25 --enable",
            "quorate flag set f -f d.json",
            "quorate flag get f --for me --with a=1 --default false --type boolean",
            "quorate flag explain f --for me",
            "quorate flag list --prefix p/",
            "quorate import d --prefix p",
            "quorate export p --to d",
            "quorate export --to f.jsonl",
            "quorate backup create d",
            "quorate backup create d --keyspace a --keyspace b",
            "quorate backup list d",
            "quorate backup follow s3://b/p --every 5s",
            "quorate backup expire d --older-than 7d",
            "quorate backup restore d --at 2026-12-24T12:15:00Z --keyspace a=b --prefix p/",
            "quorate salvage a b --to c",
            "quorate import --from-etcd 127.0.0.1:2379",
            "quorate backup describe d 20261224T121500Z",
            "quorate backup verify d --output json",
            "quorate backup restore d --dry-run",
            "quorate backup restore d 20261224T121500Z --keyspace a=b",
            "quorate status",
            "quorate advise --output json",
            "quorate ranges --output json",
            "quorate ring",
            "quorate metrics",
            "quorate node replace 3",
            "quorate bench --workload mixed:0.9 --clients 4 --depth 8 --value-bytes 256 --keys 100 --duration 10s --level stale --output json",
            "quorate storage inspect d",
            "quorate cert create-ca --certs-dir d --valid-for 3650d --add",
            "quorate cert create-node node-1.example 10.0.0.1 fd00::1 --overwrite",
            "quorate cert create-client alice --valid-for 30d",
            "quorate cert drop-old-ca",
            "quorate cert list --output json",
            "quorate get k --certs-dir d --user alice --endpoints https://a:1",
            "quorate server --id 1 --dir d --certs-dir c",
            "quorate auth enable",
            "quorate auth disable --yes",
            "quorate auth status --output json",
            "quorate user add alice --role root,app",
            "quorate user list",
            "quorate user describe alice",
            "quorate user remove alice -y",
            "quorate user passwd alice --password-file f",
            "quorate user grant-role alice app",
            "quorate user revoke-role alice app",
            "quorate role add app",
            "quorate role remove app --yes",
            "quorate role grant app --keyspace k --prefix app/ read,write",
            "quorate role grant app read --all-keyspaces",
            "quorate role revoke app --prefix app/ admin",
            "quorate token create app --valid-for 30d --label l",
            "quorate token create",
            "quorate token revoke 5f0c2a91d7e3",
            "quorate login alice --password-file -",
            "quorate get k --access-token-file f",
            "quorate jepsen check --model cas-register h.edn",
            "quorate jepsen check --model list-append --independent --consistency serializable --output json h.edn",
            "quorate jepsen check --model bank --negative-balances h.edn",
            "quorate jepsen check --model long-fork --group-size 3 h.edn",
            "quorate completions bash",
        ] {
            if let Err(error) = parse(line) {
                panic!("{line}: {error}");
            }
        }
    }

    #[test]
    fn wrong_usage_is_refused() {
        for line in [
            "quorate put k",
            "quorate put k v -f file",
            "quorate put k --lvel",
            "quorate sql q --listen 127.0.0.1:5432",
            "quorate sql q --insecure",
            "quorate cas k v",
            "quorate cas k v --absent --revision 7",
            "quorate delete",
            "quorate delete k --prefix p",
            "quorate get k --level strongest",
            "quorate get k --timeout -5s",
            "quorate get k --timeout 2d",
            "quorate get k --timeout 0",
            "quorate get k --at -1",
            "quorate keyspace create n --mode weak",
            "quorate bench --workload nap",
            "quorate bench --workload put --clients 0",
            "quorate incr k much",
            "quorate incr k 9223372036854775808",
            "quorate set-add k",
            "quorate map-put k field",
            "quorate resolve k --pick 1 --delete",
            "quorate resolve k --pick 1 --merge",
            "quorate config show p --explain",
            "quorate ring --of ks",
            "quorate exec --prefix p",
            "quorate exec --prefix p --level cached -- env",
            "quorate flag set f --percent 101",
            "quorate flag set f true --percent 5",
            "quorate flag get f --with a",
            "quorate await",
            "quorate await k",
            "quorate await k --token f",
            "quorate get k --best-available",
            "quorate role grant app",
            "quorate role grant app all",
            "quorate user passwd alice secret",
            "quorate jepsen check h.edn",
            "quorate jepsen check --model clock h.edn",
        ] {
            let error = parse(line).expect_err(line);
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn unknown_level_error_lists_valid_levels() {
        let error = parse("quorate get k --level strongest").unwrap_err();
        let text = error.to_string();
        assert!(text.contains("linearizable"), "{text}");
    }
}
