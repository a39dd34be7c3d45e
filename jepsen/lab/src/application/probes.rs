//! Measures how long a fault delays each level, and predicts what each would serve if the fault lasted.
//!
//! When a fault affects a request, a client with the default options sends one probe at each level, in a keyspace of
//! their own. It starts at the same node, and fails over to those it can reach. Its timeout outlasts the fault.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use quorate_availability::{Outage, Share};
use quorate_client::{Client, ClientError, ReadOptions, WriteOptions};
use quorate_types::limits::TIMEOUT_DEFAULT;
use quorate_types::{Copies, KeyspaceOptions, Level, NodeId, Operation};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::testbed::{Disruption, Testbed};
use crate::compare::table::time;
use crate::error::LabError;
use crate::run::create_keyspace;

const KEYSPACE: &str = "quorate-probes";
/// A disruption lasts at least this long after a sample, so that an available level can be served.
const RESPONSE_TIME: Duration = Duration::from_millis(300);
/// Minimum time between the samples of one node.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of samples in a run, which bounds the time that they add.
const SAMPLES_MAX: u32 = 16;

/// A request at one level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Probe {
    LinearizableRead,
    /// A read in a session that has just written at the first leader.
    SessionRead,
    StaleRead,
    LinearizableWrite,
    QuorumWrite,
    EventualWrite,
}

impl Probe {
    pub(super) const ALL: [Self; 6] = [
        Self::LinearizableRead,
        Self::SessionRead,
        Self::StaleRead,
        Self::LinearizableWrite,
        Self::QuorumWrite,
        Self::EventualWrite,
    ];

    pub(super) const fn operation(self) -> &'static str {
        match self {
            Self::LinearizableRead | Self::SessionRead | Self::StaleRead => "read",
            Self::LinearizableWrite | Self::QuorumWrite | Self::EventualWrite => "write",
        }
    }

    pub(super) const fn level(self) -> Level {
        match self {
            Self::LinearizableRead | Self::LinearizableWrite => Level::Linearizable,
            Self::SessionRead => Level::Session,
            Self::StaleRead => Level::Stale,
            Self::QuorumWrite => Level::eventual(Copies::Quorum),
            Self::EventualWrite => Level::eventual(Copies::One),
        }
    }
}

/// How many probes of one level were served.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) served: usize,
    pub(super) sent: usize,
    /// The latency of the slowest that was served.
    pub(super) slowest: Duration,
}

impl Tally {
    pub(super) fn add(&mut self, other: Self) {
        (self.served, self.sent) = (self.served + other.served, self.sent + other.sent);
        self.slowest = self.slowest.max(other.slowest);
    }

    /// The greatest delay, for a report.
    pub(super) fn delay(self) -> String {
        match self.sent - self.served {
            0 => format!("up to {}", time(self.slowest.as_secs_f64() * 1e3)),
            failed => format!("{failed} of {} timed out", self.sent),
        }
    }
}

pub(super) type Tallies = BTreeMap<Probe, Tally>;

/// What the clients on one side would be served if a fault lasted.
#[derive(Clone, Debug)]
pub(super) struct LastingSide {
    /// The side, for a report.
    pub(super) name: &'static str,
    /// The keyspace whose layout the prediction is for.
    pub(super) keyspace: String,
    /// Without the levels that the keyspace does not offer.
    pub(super) shares: BTreeMap<Probe, Share>,
}

/// The probes of one run.
pub(super) struct Probes {
    testbed: Arc<Testbed>,
    /// For each node, one that tries it first.
    clients: Vec<Client>,
    /// The node and the time of each sample.
    samples: Mutex<Vec<(usize, Instant)>>,
    tallies: Mutex<Tallies>,
    /// The first disruption that was sampled, and the keyspace of the request that it affected.
    first_sample: OnceLock<(Disruption, String)>,
    in_flight: Arc<Semaphore>,
}

impl Probes {
    /// Creates the keyspace, with the greatest odd number of replicas, so that one side of a partition has a majority.
    pub(super) async fn prepare(
        testbed: Arc<Testbed>,
        can_fail_over: bool,
    ) -> Result<Arc<Self>, LabError> {
        let endpoints = testbed.cluster.endpoints();
        let replication = (endpoints.len() as u8 - 1) | 1;
        let options = KeyspaceOptions { replication, ..KeyspaceOptions::default() };
        create_keyspace(&testbed.cluster, KEYSPACE, &options, None).await?;
        let client = |first| {
            let mut reachable = endpoints.clone();
            reachable.rotate_left(first);
            reachable.truncate(if can_fail_over { endpoints.len() } else { 1 });
            testbed.cluster.client(&reachable, KEYSPACE, TIMEOUT_DEFAULT)
        };
        Ok(Arc::new(Self {
            clients: (0..endpoints.len()).map(client).collect::<Result<_, _>>()?,
            testbed,
            samples: Mutex::default(),
            tallies: Mutex::default(),
            first_sample: OnceLock::new(),
            in_flight: Arc::new(Semaphore::new(SAMPLES_MAX as usize)),
        }))
    }

    /// Probes a node at all levels in the background, unless that was done a moment ago.
    pub(super) fn sample(self: &Arc<Self>, node: usize, keyspace: &str) {
        let mut samples = self.samples.lock().expect("lock is not poisoned");
        let is_recent = |it: &(usize, Instant)| it.0 == node && it.1.elapsed() < SAMPLE_INTERVAL;
        if samples.len() >= SAMPLES_MAX as usize || samples.iter().any(is_recent) {
            return;
        }
        let Ok(permit) = self.in_flight.clone().try_acquire_owned() else { return };
        samples.push((node, Instant::now()));
        self.testbed.delay_healing(RESPONSE_TIME);
        let (probes, keyspace) = (self.clone(), keyspace.to_owned());
        self.testbed.spawn(async move {
            if let Some(disruption) = probes.testbed.disruption().await {
                probes.first_sample.get_or_init(|| (disruption, keyspace));
            }
            let results = join_all(Probe::ALL.map(|probe| probes.measure(probe, node))).await;
            let mut tallies = probes.tallies.lock().expect("lock is not poisoned");
            for (probe, tally) in Probe::ALL.into_iter().zip(results) {
                tallies.entry(probe).or_default().add(tally);
            }
            drop(permit);
        });
    }

    async fn measure(&self, probe: Probe, node: usize) -> Tally {
        let begin = Instant::now();
        let latency = self.send(probe, node).await.ok().map(|()| begin.elapsed());
        Tally {
            served: usize::from(latency.is_some()),
            sent: 1,
            slowest: latency.unwrap_or_default(),
        }
    }

    async fn send(&self, probe: Probe, node: usize) -> Result<(), ClientError> {
        let (client, key) = (&self.clients[node - 1], format!("{probe:?}"));
        let write_at =
            |level: Level| WriteOptions { ladder: Some(level.into()), ..WriteOptions::default() };
        if probe.operation() == "write" {
            return client.put_with(key, "", write_at(probe.level())).await.map(drop);
        }
        let mut options =
            ReadOptions { ladder: Some(probe.level().into()), ..ReadOptions::default() };
        if probe == Probe::SessionRead {
            let begin = WriteOptions {
                token: quorate_client::SESSION_BEGIN,
                ..write_at(Level::eventual(Copies::One))
            };
            let written =
                self.clients[self.testbed.leader - 1].put_with(key.clone(), "", begin).await?;
            options.token = written.receipt.session_token;
        }
        client.get_with(key, options).await.map(drop)
    }

    /// Predicts each side of the first sampled disruption. Call it after the faults have ended. `None` without a
    /// sample, or if no node responds.
    pub(super) async fn predict(&self) -> Option<Vec<LastingSide>> {
        let (disruption, keyspace) = self.first_sample.get()?;
        let admin = self.clients[self.testbed.leader - 1].admin();
        let (keyspace, mut layout) = match admin.layout(keyspace).await {
            Ok(layout) => (keyspace.as_str(), layout),
            // The command has dropped its keyspace.
            Err(_) => ("default", admin.layout("default").await.ok()?),
        };
        // A node that the fault has stopped may still be starting.
        layout.nodes.iter_mut().for_each(|node| node.is_up = true);
        let ids = |nodes: &[usize]| BTreeSet::from_iter(nodes.iter().map(|it| NodeId(*it as u64)));
        let (outage, names) = match disruption {
            Disruption::Isolate(side) => {
                (Outage::Partitioned(ids(side)), &["the cut-off side", "the other side"][..])
            }
            Disruption::Kill(node) | Disruption::Pause(node) => {
                (Outage::Down(ids(&[*node])), &["the other nodes"][..])
            }
        };
        let sides =
            layout.predict_levels(&outage, &[]).into_iter().zip(names).map(|(side, name)| {
                let share = |probe: Probe| {
                    let is_read = probe.operation() == "read";
                    let operation = if is_read { Operation::Read } else { Operation::Write };
                    Some((probe, layout.share(&side.nodes, operation, &probe.level().into())?))
                };
                let shares = Probe::ALL.into_iter().filter_map(share).collect();
                LastingSide { name, keyspace: keyspace.to_owned(), shares }
            });
        Some(sides.collect())
    }

    /// Waits for the probes in flight, and returns all results.
    pub(super) async fn finish(&self) -> Tallies {
        let _all = self.in_flight.acquire_many(SAMPLES_MAX).await;
        self.tallies.lock().expect("lock is not poisoned").clone()
    }
}
