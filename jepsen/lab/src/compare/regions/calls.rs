//! An open-loop stream of calls for each level and region.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientError, ClientOptions, ReadOptions, WriteOptions};
use quorate_types::Ladder;
use quorate_workloads::Random;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::Phase;
use crate::cluster::Cluster;
use crate::error::LabError;
use crate::regions::{REGIONS, region_of};
use crate::workload::KEYSPACE;

/// The keyspace whose leader serves lease reads.
pub(super) const LEASED: &str = "leased";
pub(super) const READ_KEY: &str = "read";

/// One kind of call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Probe {
    pub(super) is_write: bool,
    pub(super) level: &'static str,
    pub(super) is_leased: bool,
}

const fn get(level: &'static str) -> Probe {
    Probe { is_write: false, level, is_leased: false }
}

const fn put(level: &'static str) -> Probe {
    Probe { is_write: true, ..get(level) }
}

pub(super) const PROBES: [Probe; 11] = [
    get("linearizable"),
    Probe { is_leased: true, ..get("linearizable") },
    get("bounded:10s"),
    get("stale"),
    get("eventual:local_quorum"),
    get("eventual:quorum"),
    get("linearizable@300ms > bounded:10s > eventual:local_quorum"),
    put("linearizable"),
    put("eventual:local"),
    put("eventual:local_quorum"),
    put("eventual:quorum"),
];

impl Probe {
    /// A display name, such as `get linearizable, by lease`.
    pub(super) fn name(self) -> String {
        let call = if self.is_write { "put" } else { "get" };
        let suffix = if self.is_leased { ", by lease" } else { "" };
        format!("{call} {}{suffix}", self.level)
    }
}

/// One call, with one attempt.
#[derive(Clone, Debug)]
pub(super) struct Call {
    /// Its index in [`PROBES`].
    pub(super) probe: usize,
    pub(super) region: usize,
    /// The phase in which it started and the time into that phase; `None` between phases.
    pub(super) started: Option<(Phase, Duration)>,
    pub(super) took: Duration,
    /// The ladder rung that served it; `None` if it failed.
    pub(super) rung: Option<u32>,
    pub(super) key: String,
}

impl Call {
    pub(super) fn acknowledged_key(&self) -> Option<&[u8]> {
        (PROBES[self.probe].is_write && self.rung.is_some()).then_some(self.key.as_bytes())
    }
}

pub(super) fn as_csv(calls: &[Call]) -> String {
    let lines = calls.iter().filter_map(|call| {
        let (phase, since) = call.started?;
        let (name, region) = (PROBES[call.probe].name(), REGIONS[call.region]);
        let rung = call.rung.map(|rung| rung.to_string()).unwrap_or_default();
        let (phase, since, took) = (phase.name(), since.as_millis(), call.took.as_micros());
        Some(format!("\"{name}\",{region},{phase},{since},{took},{rung}\n"))
    });
    "call,region,phase,began_ms,took_us,rung\n".to_owned() + &lines.collect::<String>()
}

/// The clients of all regions.
pub(super) struct Callers {
    /// For each region and node, one client for the default lab keyspace and one for [`LEASED`].
    clients: [Vec<[Client; 2]>; REGIONS.len()],
    /// The current phase and its start time. The channel closes when the load should stop.
    phase: watch::Receiver<Option<(Phase, Instant)>>,
}

impl Callers {
    pub(super) fn new(
        cluster: &Cluster,
        timeout: Duration,
        phase: watch::Receiver<Option<(Phase, Instant)>>,
    ) -> Result<Self, LabError> {
        let mut clients: [Vec<_>; REGIONS.len()] = Default::default();
        for node in cluster.ids() {
            let client = |keyspace: &str| {
                let options = ClientOptions {
                    endpoints: vec![cluster.endpoint(node)],
                    keyspace: keyspace.to_owned(),
                    timeout,
                    attempt_timeout: timeout,
                    retries: false,
                    ..ClientOptions::default()
                };
                Client::connect(options).map_err(LabError::Prepare)
            };
            clients[region_of(node)].push([client(KEYSPACE)?, client(LEASED)?]);
        }
        Ok(Self { clients, phase })
    }

    /// Calls the nodes of a region in turn, with `interval` between two calls on average.
    pub(super) async fn stream(
        self: Arc<Self>,
        probe: usize,
        region: usize,
        interval: Duration,
        seed: u64,
    ) -> Vec<Call> {
        let mut random = Random::new(seed, (probe * REGIONS.len() + region) as u64);
        let mut in_flight = JoinSet::new();
        while self.phase.has_changed().is_ok() {
            in_flight.spawn(self.clone().call(probe, region, in_flight.len()));
            tokio::time::sleep(random.between(interval / 2, interval * 3 / 2)).await;
        }
        in_flight.join_all().await
    }

    async fn call(self: Arc<Self>, probe: usize, region: usize, number: usize) -> Call {
        let (kind, nodes) = (PROBES[probe], &self.clients[region]);
        let client = &nodes[number % nodes.len()][usize::from(kind.is_leased)];
        let key = if kind.is_write {
            format!("written/{probe}/{region}/{number}")
        } else {
            READ_KEY.to_owned()
        };
        let started = self.phase.borrow().map(|(phase, since)| (phase, since.elapsed()));
        let begin = Instant::now();
        let rung = perform(client, kind, key.clone()).await.ok();
        Call { probe, region, started, took: begin.elapsed(), rung, key }
    }
}

async fn perform(client: &Client, probe: Probe, key: String) -> Result<u32, ClientError> {
    let ladder: Option<Ladder> = Some(probe.level.parse().expect("the built-in levels are valid"));
    if probe.is_write {
        let options = WriteOptions { ladder, ..WriteOptions::default() };
        Ok(client.put_with(key, "1", options).await?.receipt.rung)
    } else {
        let options = ReadOptions { ladder, ..ReadOptions::default() };
        Ok(client.get_with(key, options).await?.receipt.rung)
    }
}
