//! Sends the same random operation sequences to etcd and Quorate, and compares all responses.
//! `QUORATE_SEQUENCES` sets the number of sequences (default 200), `QUORATE_SEED` the first seed.
//!
//! All sequences run against the same two stores, each under its own key prefix. The revisions of the
//! stores must stay equal. These are masked and not compared:
//! - `cluster_id`, `member_id`, `raft_term` of headers;
//! - server-assigned lease IDs (no lease is short enough to expire during a sequence);
//! - a lease's remaining time (`TTL` of TimeToLive), except for whether it is positive;
//! - the order of leases in LeaseLeases, and of keys in TimeToLive;
//! - how watch events are batched into responses, and the order of events within one revision.
//!
//! Watches, serializable ranges and transactions of such ranges read a node's local state, so each is
//! preceded by a linearizable read on the same node. One watch covers all keys of a sequence from start
//! to end. It is drained before each compaction, because etcd would still deliver the events while
//! Quorate might lag.

use std::time::Instant;

use bytes::Bytes;
use quorate_proto::etcd::etcdserverpb::PutRequest;

use super::generate::{Generator, LEASES, Operation, Scope};
use super::live_watch::LiveWatch;
use super::send::{Outcome, Store};
use super::servers::{ETCD_3_5, start_etcd, start_quorate};
use crate::harness::count_from_env;

const SEQUENCES_DEFAULT: usize = 200;
const OPERATIONS: usize = 50;
/// Maximum number of puts to bring diverged revisions back in step.
const STEPS_MAX: i64 = 10_000;

/// The two stores under comparison.
struct StorePair {
    etcd: Store,
    quorate: Store,
    /// Number of sequences run so far. Determines the key prefix.
    sequences_run: i64,
    /// Negative control: the index of an operation whose response from Quorate is altered.
    tampered: Option<usize>,
}

/// The watches that stay open for a whole sequence.
struct LiveWatches {
    etcd: LiveWatch,
    quorate: LiveWatch,
}

/// An operation for which the two stores returned different responses.
struct Difference {
    index: usize,
    sent: Operation,
    etcd: Outcome,
    quorate: Outcome,
}

impl StorePair {
    async fn send_to_both(&self, operation: &Operation) -> (Outcome, Outcome) {
        tokio::join!(self.etcd.send(operation.clone()), self.quorate.send(operation.clone()))
    }

    /// Compacts both stores once, because only etcd accepts compacting revision 0 of an uncompacted
    /// store.
    async fn initial_compaction(&self) {
        let revision = self.align_revisions().await;
        let physical = false;
        let compact = Operation::Compact { revision, physical };
        let (etcd, quorate) = self.send_to_both(&compact).await;
        assert_eq!(etcd, quorate);
    }

    /// Runs a sequence under a new key prefix and returns the first difference.
    async fn run(&mut self, sequence: &[Operation]) -> Option<Difference> {
        self.sequences_run += 1;
        let mut scope = Scope {
            prefix: format!("s{:08}/", self.sequences_run),
            lease_offset: self.sequences_run * 100,
            revision: self.align_revisions().await,
        };
        let mut live = LiveWatches {
            etcd: self.etcd.follow(&scope.prefix).await,
            quorate: self.quorate.follow(&scope.prefix).await,
        };
        let mut found = None;
        for (index, operation) in sequence.iter().enumerate() {
            if matches!(operation, Operation::Compact { .. }) {
                found = self.compare_watches(&mut live, &mut scope, index).await;
            }
            let sent = scope.resolve(operation);
            let (etcd, mut quorate) = self.send_to_both(&sent).await;
            if self.tampered == Some(index) {
                quorate.revision += 1;
            }
            scope.revision = scope.revision.max(etcd.revision);
            if etcd != quorate {
                found = Some(Difference { index, sent, etcd, quorate });
            }
            if found.is_some() {
                break;
            }
        }
        if found.is_none() {
            let last = sequence.len().saturating_sub(1);
            found = self.compare_watches(&mut live, &mut scope, last).await;
        }
        for lease in 1..=LEASES {
            let lease = scope.lease(lease);
            self.send_to_both(&Operation::Revoke { lease }).await;
        }
        found
    }

    /// Compares the events that the open watches have received so far. A sentinel put marks the end.
    async fn compare_watches(
        &self,
        live: &mut LiveWatches,
        scope: &mut Scope,
        index: usize,
    ) -> Option<Difference> {
        let key = Bytes::from(format!("{}~", scope.prefix));
        let sent = Operation::Put(PutRequest { key: key.clone(), ..PutRequest::default() });
        let (etcd, quorate) = self.send_to_both(&sent).await;
        scope.revision = scope.revision.max(etcd.revision);
        let (etcd, quorate) = tokio::join!(
            live.etcd.events_until(&key, etcd.revision),
            live.quorate.events_until(&key, quorate.revision)
        );
        (etcd != quorate).then_some(Difference { index, sent, etcd, quorate })
    }

    /// Brings both stores to the same revision, even after a difference, and returns it.
    async fn align_revisions(&self) -> i64 {
        for _ in 0..STEPS_MAX {
            let put = Operation::Put(PutRequest {
                key: Bytes::from_static(b"level"),
                ..PutRequest::default()
            });
            let (etcd, quorate) = self.send_to_both(&put).await;
            match etcd.revision.cmp(&quorate.revision) {
                std::cmp::Ordering::Equal => return etcd.revision,
                std::cmp::Ordering::Less => drop(self.etcd.send(put).await),
                std::cmp::Ordering::Greater => drop(self.quorate.send(put).await),
            }
        }
        panic!("failed to align the revisions of the stores");
    }

    /// Removes operations as long as the remaining sequence still shows a difference.
    async fn shrink(
        &mut self,
        mut sequence: Vec<Operation>,
    ) -> (Vec<Operation>, Option<Difference>) {
        let mut last_difference = None;
        let mut index = sequence.len();
        while index > 0 {
            index -= 1;
            let mut shrunk = sequence.clone();
            shrunk.remove(index);
            if let Some(difference) = self.run(&shrunk).await {
                shrunk.truncate(difference.index + 1);
                index = index.min(shrunk.len());
                sequence = shrunk;
                last_difference = Some(difference);
            }
        }
        if last_difference.is_none() {
            last_difference = self.run(&sequence).await;
        }
        (sequence, last_difference)
    }
}

fn generate_sequence(seed: u64) -> Vec<Operation> {
    let mut rng = Generator::new(seed);
    (0..OPERATIONS).map(|_| rng.operation()).collect()
}

fn format_difference(seed: u64, sequence: &[Operation], difference: &Difference) -> String {
    let lines: Vec<String> = sequence.iter().map(|operation| format!("  {operation:?}")).collect();
    format!(
        "seed {seed}, {} operations:\n{}\nas sent: {:?}\netcd:    {}\nQuorate: {}\n",
        sequence.len(),
        lines.join("\n"),
        difference.sent,
        difference.etcd.text,
        difference.quorate.text
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs etcd 3.5"]
async fn differential() {
    let (etcd, quorate) = (start_etcd(ETCD_3_5).await, start_quorate(3).await);
    let mut pair = StorePair {
        etcd: Store::connect(&etcd.endpoint).await,
        quorate: Store::connect(&quorate.etcd[0]).await,
        sequences_run: 0,
        tampered: None,
    };
    pair.initial_compaction().await;
    let sequences = count_from_env("QUORATE_SEQUENCES", SEQUENCES_DEFAULT);
    let first = count_from_env("QUORATE_SEED", 1) as u64;
    let max_differences = count_from_env("QUORATE_DIFFERENCES", 1);
    let started = Instant::now();
    let mut differences = 0;
    for seed in first..first + sequences as u64 {
        let mut sequence = generate_sequence(seed);
        let Some(found) = pair.run(&sequence).await else {
            continue;
        };
        eprintln!("DIFFERENT, before shrinking: {}", format_difference(seed, &[], &found));
        sequence.truncate(found.index + 1);
        let (shrunk, last_difference) = pair.shrink(sequence).await;
        match last_difference {
            Some(last_difference) => {
                eprintln!("DIFFERENT: {}", format_difference(seed, &shrunk, &last_difference))
            }
            None => eprintln!("DIFFERENT, but only the first time: seed {seed}\n"),
        }
        differences += 1;
        if differences >= max_differences {
            break;
        }
    }
    assert_eq!(differences, 0, "responses differ, see above");
    pair.tampered = Some(OPERATIONS / 2);
    let detected = pair.run(&generate_sequence(first)).await;
    assert_eq!(detected.map(|found| found.index), Some(OPERATIONS / 2));
    eprintln!(
        "{sequences} sequences of {OPERATIONS} operations, all responses equal, {:.1} s",
        started.elapsed().as_secs_f64()
    );
}
