//! An acknowledged removal takes effect, whatever its coordinator has missed.

use quorate_types::Reason;

use super::*;
use crate::requests::{Causal, op_delete, scan, txn};

const NONE: [&str; 0] = [];

impl Keyspace<'_> {
    async fn cut_off(&self, node: usize) {
        self.world.isolate(node);
        sleep(SETTLE).await;
    }

    /// The keys that a scan at the leader lists.
    async fn keys(&self, at: &str) -> Vec<String> {
        let page = self.world.call(self.leader, scan(&self.name, "").at(at)).await;
        page.entries.iter().map(|it| text(&it.key)).collect()
    }

    /// Whether a primary keeps anything of a range whose keys are all gone.
    fn has_tombstones(&self) -> bool {
        let range = self.world.range_of(&self.name, "k");
        let has_any = |node: usize| {
            let group = self.world.nodes[node].group(range);
            group.is_some_and(|it| it.oldest_tombstone().is_some())
                || self.world.eventual_stores[node].report(range).unwrap().record_bytes > 0
        };
        self.followers.into_iter().chain([self.leader]).any(has_any)
    }
}

/// A keyspace under last-write-wins, and one of its primaries that is cut off.
async fn with_minority<'a>(world: &'a TestCluster, mode: &str) -> (Keyspace<'a>, usize) {
    let keyspace = Keyspace::create(world, mode, "last_write_wins").await;
    let minority = keyspace.followers[0];
    keyspace.cut_off(minority).await;
    (keyspace, minority)
}

#[test]
fn a_delete_beats_older_puts_and_loses_to_later_ones() {
    let cases: [(_, &[_]); 2] = [
        ("mixed", &[LINEARIZABLE, LADDER, "eventual:quorum", "eventual:one"]),
        ("eventual", &["eventual:quorum", "eventual:one"]),
    ];
    for (mode, levels) in cases {
        with_cluster(61, async |world| {
            let (keyspace, minority) = with_minority(&world, mode).await;
            for at in levels {
                let (leader, one) = (keyspace.leader, "eventual:one");
                let pause = || sleep(Duration::from_millis(10));
                for key in ["deleted", "replaced"].map(|it| format!("{it} {at}")) {
                    keyspace.write(minority, &key, put("older"), one).await;
                    pause().await;
                    if key.starts_with("replaced") {
                        keyspace.write(leader, &key, put("newer"), at).await;
                    }
                    keyspace.write(leader, &key, Update::Delete, at).await;
                }
                keyspace.write(leader, &format!("minority {at}"), put("older"), at).await;
                keyspace.write(leader, &format!("written {at}"), Update::Delete, at).await;
                pause().await;
                keyspace.write(minority, &format!("minority {at}"), Update::Delete, one).await;
                keyspace.write(minority, &format!("written {at}"), put("later"), one).await;
            }
            sleep(SETTLE * 3).await;
            world.network.heal();
            for _ in 0..100 {
                let keys = keyspace.keys("eventual:quorum").await;
                let is_back =
                    |key: &String| key.starts_with("deleted") || key.starts_with("replaced");
                assert!(!keys.iter().any(is_back), "{mode}: {keys:?}");
                sleep(Duration::from_millis(50)).await;
            }
            sleep(SETTLE * 2).await;
            let mut expected = Vec::from_iter(levels.iter().map(|at| format!("written {at}")));
            expected.sort();
            assert_eq!(keyspace.keys("eventual:all").await, expected, "{mode}");
        });
    }
}

#[test]
fn an_older_put_stays_hidden_after_a_transaction_or_an_expiry() {
    for mode in ["mixed", "eventual"] {
        with_cluster(62, async |world| {
            let (keyspace, minority) = with_minority(&world, mode).await;
            let (name, leader) = (&keyspace.name, keyspace.leader);
            keyspace.write(minority, "k", put("older"), "eventual:one").await;
            sleep(Duration::from_millis(10)).await;
            if mode == "mixed" {
                keyspace.write(minority, "txn", put("older"), "eventual:one").await;
                sleep(Duration::from_millis(10)).await;
                world.call(leader, txn(name, vec![op_delete("txn")])).await;
            }
            let winner = v1::PutRequest { ttl_ms: 1_000, ..requests::put(name, "k", "winner") };
            world.call(leader, winner).await;
            sleep(SETTLE * 3).await;
            assert_eq!(keyspace.settled("k").await, NONE, "{mode}");
            sleep(SETTLE).await;
            eventually("the tombstones are dropped", || !keyspace.has_tombstones()).await;
            assert_eq!(keyspace.keys("eventual:all").await, NONE, "{mode}");
        });
    }
}

#[test]
fn a_removal_fails_where_a_get_cannot_tell_whether_the_key_exists() {
    let element = || vec!["v".into()];
    for (conflict, write, removal) in [
        ("siblings", put("v"), Update::Delete),
        ("set", Update::Add(element()), Update::Remove(element())),
    ] {
        with_cluster(63, async |world| {
            let keyspace = Keyspace::create(&world, "eventual", conflict).await;
            let (node, at) = (keyspace.stand_in, "eventual:one");
            keyspace.write(node, "k", write.clone(), "eventual:all").await;
            keyspace.cut_off(node).await;
            let sent = keyspace.send(node, "k", removal.clone(), at, keyspace.new_id()).await;
            assert_eq!(sent.unwrap_err().reason(), Some(Reason::HoldersMissing), "{conflict}");
            keyspace.write(node, "own", write.clone(), at).await;
            keyspace.write(node, "own", removal.clone(), at).await;
            assert_eq!(keyspace.settled("k").await, ["v"]);
            assert_eq!(keyspace.settled("own").await, NONE);
        });
    }
}

#[test]
fn a_removal_waits_for_the_writes_in_its_context() {
    let milk = || vec!["milk".into()];
    for (is_minority_add, at) in [(false, "eventual:one"), (false, LADDER), (true, LINEARIZABLE)] {
        with_cluster(64, async |world| {
            let keyspace = Keyspace::create(&world, "mixed", "set").await;
            let (mut adder, mut remover) = (keyspace.leader, keyspace.followers[0]);
            keyspace.cut_off(remover).await;
            if is_minority_add {
                (adder, remover) = (remover, adder);
            }
            let added = keyspace.write(adder, "k", Update::Add(milk()), "eventual:one").await;
            let removal = requests::update(&keyspace.name, "k", Update::Remove(milk()));
            let removal = removal.at(at).with_context(added.receipt.context);
            let refused = world.request(remover, removal.clone()).await.unwrap_err();
            assert_eq!(refused.reason(), Some(Reason::NotCaughtUp), "{at}: {refused}");
            assert_eq!(keyspace.settled("k").await, ["milk"]);
            world.call(remover, removal).await;
            assert_eq!(keyspace.settled("k").await, NONE, "{at}");
        });
    }
}
