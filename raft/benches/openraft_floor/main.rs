//! Measures openraft alone, as a lower bound on what a range costs. Needs Linux:
//! `cargo bench -p quorate-raft --bench openraft_floor -- [GROUPS]`.
//!
//! Each group has three replicas in this process. A burst of 256 puts goes to random groups, and all puts of a
//! group share one entry, which is the best that batching can do. Everything runs on one thread and never
//! waits, so elapsed time is CPU time. The result is printed as JSON. Set `MIMALLOC_ALLOW_THP=0`, as the
//! server does, or huge pages make unused buffers resident.

mod stubs;

use std::collections::BTreeSet;
use std::error::Error;
use std::io::Write;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use openraft::{Config, ServerState, SnapshotPolicy};
use quorate_allocator as _;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::stubs::{Log, Machine, Members, Raft};

const GROUPS_DEFAULT: usize = 256;
const REPLICAS: u64 = 3;
const PUTS_IN_FLIGHT: usize = 256;
const DURATION: Duration = Duration::from_secs(2);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts a group, and returns its leader.
async fn start_group(config: &Arc<Config>) -> Result<Raft, Box<dyn Error>> {
    let (members, mut replicas) = (Members::default(), Vec::new());
    for id in 0..REPLICAS {
        let network = members.clone();
        replicas.push(Raft::new(id, config.clone(), network, Log::default(), Machine).await?);
    }
    let leader = members.0.get_or_init(|| replicas)[0].clone();
    leader.initialize(BTreeSet::from_iter(0..REPLICAS)).await?;
    let wait = leader.wait(Some(ELECTION_TIMEOUT));
    wait.state(ServerState::Leader, "the election").await?;
    Ok(leader)
}

/// The resident memory of this process, in KiB.
fn resident_kilobytes() -> Result<f64, Box<dyn Error>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let mut fields = status.split_whitespace().skip_while(|it| *it != "VmRSS:");
    Ok(fields.nth(1).ok_or("no VmRSS in /proc")?.parse()?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let groups = std::env::args().nth(1).and_then(|it| it.parse().ok());
    let groups = groups.map_or(GROUPS_DEFAULT, NonZeroUsize::get);
    let config = Config {
        // Without heartbeats, the leaders' leases must outlast the run.
        enable_tick: false,
        election_timeout_min: 600_000,
        election_timeout_max: 700_000,
        log_stage_capacity: Some(1),
        snapshot_policy: SnapshotPolicy::Never,
        ..Config::default()
    };
    let config = Arc::new(config.validate()?);
    let (mut leaders, before) = (Vec::new(), resident_kilobytes()?);
    for _ in 0..groups {
        leaders.push(start_group(&config).await?);
    }
    let replicas = groups as f64 * REPLICAS as f64;
    let kilobytes = (resident_kilobytes()? - before) * 1.024 / replicas;
    let (mut random, started, mut bursts) = (StdRng::seed_from_u64(0), Instant::now(), 0);
    while started.elapsed() < DURATION {
        let chosen = (0..PUTS_IN_FLIGHT).map(|_| random.random_range(0..groups));
        let chosen = BTreeSet::from_iter(chosen).into_iter();
        try_join_all(chosen.map(|group| leaders[group].client_write(0))).await?;
        bursts += 1;
    }
    let micros = started.elapsed().as_secs_f64() * 1e6 / (bursts * PUTS_IN_FLIGHT) as f64;
    let result = format!(r#"{{"put_us": {micros:.1}, "replica_kilobytes": {kilobytes:.1}}}"#);
    Ok(writeln!(std::io::stdout(), "{result}")?)
}
