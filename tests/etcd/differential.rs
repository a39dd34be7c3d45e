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
//! Watches and serializable ranges read a node's local state, so each is preceded by a linearizable
//! read on the same node. One watch covers all keys of a sequence from start to end. It is drained
//! before each compaction, because etcd would still deliver the events while Quorate might lag.

use std::time::Instant;

use bytes::Bytes;
use quorate_proto::etcd::etcdserverpb::PutRequest;

use super::follow::Follower;
use super::generate::{Dice, LEASES, Operation, Place};
use super::send::{Store, Told};
use super::servers::{ETCD_3_5, find, start_etcd, start_quorate};

const SEQUENCES_DEFAULT: u64 = 200;
const OPERATIONS: usize = 50;
/// Maximum number of puts to bring diverged revisions back in step.
const STEPS_MAX: i64 = 10_000;

/// The two stores under comparison.
struct Pair {
    etcd: Store,
    quorate: Store,
    /// Number of sequences run so far. Determines the key prefix.
    sent: i64,
    /// Negative control: the index of an operation whose response from Quorate is altered.
    tampered: Option<usize>,
}

/// The watches that stay open for a whole sequence.
struct Live {
    etcd: Follower,
    quorate: Follower,
}

/// An operation for which the two stores returned different responses.
struct Difference {
    at: usize,
    sent: Operation,
    etcd: Told,
    quorate: Told,
}

fn from_environment(name: &str, usual: u64) -> u64 {
    let set = std::env::var(name).ok();
    set.map_or(usual, |set| set.parse().unwrap())
}

impl Pair {
    async fn both(&self, operation: &Operation) -> (Told, Told) {
        tokio::join!(
            self.etcd.send(operation.clone()),
            self.quorate.send(operation.clone())
        )
    }

    /// Compacts both stores once, because only etcd accepts compacting revision 0 of an uncompacted
    /// store.
    async fn begin(&self) {
        let revision = self.level().await;
        let physical = false;
        let compact = Operation::Compact { revision, physical };
        let (etcd, quorate) = self.both(&compact).await;
        assert_eq!(etcd, quorate);
    }

    /// Runs a sequence under a new key prefix and returns the first difference.
    async fn run(&mut self, sequence: &[Operation]) -> Option<Difference> {
        self.sent += 1;
        let mut place = Place {
            prefix: format!("s{:08}/", self.sent),
            leases: self.sent * 100,
            revision: self.level().await,
        };
        let mut live = Live {
            etcd: self.etcd.follow(&place.prefix).await,
            quorate: self.quorate.follow(&place.prefix).await,
        };
        let mut found = None;
        for (at, operation) in sequence.iter().enumerate() {
            if matches!(operation, Operation::Compact { .. }) {
                found = self.hear(&mut live, &mut place, at).await;
            }
            let sent = place.of(operation);
            let (etcd, mut quorate) = self.both(&sent).await;
            if self.tampered == Some(at) {
                quorate.revision += 1;
            }
            place.revision = place.revision.max(etcd.revision);
            if etcd != quorate {
                found = Some(Difference {
                    at,
                    sent,
                    etcd,
                    quorate,
                });
            }
            if found.is_some() {
                break;
            }
        }
        if found.is_none() {
            let last = sequence.len().saturating_sub(1);
            found = self.hear(&mut live, &mut place, last).await;
        }
        for lease in 1..=LEASES {
            let lease = place.lease(lease);
            self.both(&Operation::Revoke { lease }).await;
        }
        found
    }

    /// Compares the events that the open watches have received so far. A sentinel put marks the end.
    async fn hear(&self, live: &mut Live, place: &mut Place, at: usize) -> Option<Difference> {
        let key = Bytes::from(format!("{}~", place.prefix));
        let sent = Operation::Put(PutRequest {
            key: key.clone(),
            ..PutRequest::default()
        });
        let (etcd, quorate) = self.both(&sent).await;
        place.revision = place.revision.max(etcd.revision);
        let (etcd, quorate) = tokio::join!(
            live.etcd.until(&key, etcd.revision),
            live.quorate.until(&key, quorate.revision)
        );
        (etcd != quorate).then_some(Difference {
            at,
            sent,
            etcd,
            quorate,
        })
    }

    /// Brings both stores to the same revision, even after a difference, and returns it.
    async fn level(&self) -> i64 {
        for _ in 0..STEPS_MAX {
            let put = Operation::Put(PutRequest {
                key: Bytes::from_static(b"level"),
                ..PutRequest::default()
            });
            let (etcd, quorate) = self.both(&put).await;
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
        let mut shown = None;
        let mut at = sequence.len();
        while at > 0 {
            at -= 1;
            let mut fewer = sequence.clone();
            fewer.remove(at);
            if let Some(difference) = self.run(&fewer).await {
                fewer.truncate(difference.at + 1);
                at = at.min(fewer.len());
                sequence = fewer;
                shown = Some(difference);
            }
        }
        if shown.is_none() {
            shown = self.run(&sequence).await;
        }
        (sequence, shown)
    }
}

fn sequence_of(seed: u64) -> Vec<Operation> {
    let mut dice = Dice::new(seed);
    (0..OPERATIONS).map(|_| dice.operation()).collect()
}

fn show(seed: u64, sequence: &[Operation], difference: &Difference) -> String {
    let lines: Vec<String> = sequence.iter().map(|one| format!("  {one:?}")).collect();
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
    let program = find("etcd", "QUORATE_ETCD", ETCD_3_5);
    let (etcd, quorate) = (start_etcd(&program), start_quorate());
    let mut pair = Pair {
        etcd: Store::connect(&etcd.endpoints[0]).await,
        quorate: Store::connect(&quorate.endpoints[0]).await,
        sent: 0,
        tampered: None,
    };
    pair.begin().await;
    let sequences = from_environment("QUORATE_SEQUENCES", SEQUENCES_DEFAULT);
    let first = from_environment("QUORATE_SEED", 1);
    let most = from_environment("QUORATE_DIFFERENCES", 1);
    let begun = Instant::now();
    let mut differences = 0;
    for seed in first..first + sequences {
        let mut sequence = sequence_of(seed);
        let Some(found) = pair.run(&sequence).await else {
            continue;
        };
        eprintln!("DIFFERENT, before shrinking: {}", show(seed, &[], &found));
        sequence.truncate(found.at + 1);
        let (fewer, shown) = pair.shrink(sequence).await;
        match shown {
            Some(shown) => eprintln!("DIFFERENT: {}", show(seed, &fewer, &shown)),
            None => eprintln!("DIFFERENT, but only the first time: seed {seed}\n"),
        }
        differences += 1;
        if differences >= most {
            break;
        }
    }
    assert_eq!(differences, 0, "responses differ, see above");
    pair.tampered = Some(OPERATIONS / 2);
    let noticed = pair.run(&sequence_of(first)).await;
    assert_eq!(noticed.map(|found| found.at), Some(OPERATIONS / 2));
    eprintln!(
        "{sequences} sequences of {OPERATIONS} operations, all responses equal, {:.1} s",
        begun.elapsed().as_secs_f64()
    );
}
