//! Runs one load against the given endpoints of etcd or Cassandra, and prints the result as JSON.
//!
//! The generator, the options and the output are those of `quorate bench`. `tests/bench/speed/goals.py` starts
//! the stores and compares them.

mod cassandra;
mod etcd;

use std::error::Error;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser};
use quorate_bench::{Distribution, LoadOptions, Target, Workload};
use quorate_types::{chain, parse_duration};
use serde_json::{Value, json};

use crate::cassandra::CassandraTarget;
use crate::etcd::{EtcdTarget, ReadMethod, WatchTarget};

/// The server's allocator, so that the generator is not the bottleneck.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs one load against etcd or Cassandra, and prints the result as JSON
#[derive(Parser, Debug)]
enum Command {
    /// Send puts and gets through etcd's API, at `linearizable` or `stale`
    Etcd(LoadArgs),
    /// Measure the time from a put through etcd's API to its watch event on another node
    EtcdWatch(LoadArgs),
    /// Read all keys once through etcd's API, and print their number
    EtcdReadAll {
        /// The node to read from, as HOST:PORT
        endpoint: String,
        /// The calls to read with
        method: ReadMethod,
    },
    /// Send puts and gets to the table `bench.kv` of Cassandra, at `eventual:one` or `eventual:quorum`
    Cassandra(LoadArgs),
}

#[derive(Args, Debug)]
struct LoadArgs {
    /// Nodes to connect to
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    /// Workload: put, get, or mixed:SHARE_OF_GETS
    #[arg(long)]
    workload: Workload,
    /// The Quorate level whose equivalent to use
    #[arg(long, default_value = "linearizable")]
    level: String,
    /// Number of clients, each with its own connections
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// In-flight requests per client
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    depth: u16,
    /// Value size in bytes
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Number of distinct keys
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Duration of the measurement
    #[arg(long, default_value = "10s", value_parser = parse_duration)]
    duration: Duration,
    /// Warm-up time before the measurement starts
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    warmup: Duration,
    /// Whether to write all keys first
    #[arg(long, default_value = "never", value_parser = ["always", "never"])]
    load: String,
}

#[tokio::main]
async fn main() -> ExitCode {
    match execute(Command::parse()).await {
        Ok(result) => {
            println!("{result}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("error: {}", chain(&*error));
            ExitCode::FAILURE
        }
    }
}

async fn execute(command: Command) -> Result<Value, Box<dyn Error>> {
    match command {
        Command::Etcd(args) => measure(EtcdTarget::new(&args.endpoints, &args.level)?, args).await,
        Command::EtcdWatch(args) if args.depth > 1 || args.load == "always" => {
            Err("invalid options: `etcd-watch` has one request in flight per client".into())
        }
        Command::EtcdWatch(args) => measure(WatchTarget(args.endpoints.clone()), args).await,
        Command::EtcdReadAll { endpoint, method } => {
            Ok(json!({"rows": etcd::read_all(&endpoint, method).await?}))
        }
        Command::Cassandra(args) => {
            let target = CassandraTarget::create(&args.endpoints, &args.level).await?;
            measure(target, args).await
        }
    }
}

async fn measure(target: impl Target, args: LoadArgs) -> Result<Value, Box<dyn Error>> {
    let options = LoadOptions {
        workload: args.workload,
        clients: args.clients.into(),
        depth: args.depth.into(),
        value_bytes: args.value_bytes,
        keys: args.keys,
        distribution: Distribution::Uniform,
        scan_rows: 1,
        duration: args.duration,
        warmup: args.warmup,
        rate: None,
        seed: 1,
    };
    if args.load == "always" {
        quorate_bench::preload(&target, &options, |_| ()).await?;
    }
    Ok(quorate_bench::run(&target, &options).await?.json())
}
