//! Levels keep overlapping while a replica moves.

use futures::future::{Either, select};

use super::*;
use crate::cluster::moves::{holders, move_replica};
use crate::cluster::world::with_cluster;

#[test]
fn a_read_at_all_waits_for_the_new_primary() {
    for mode in ["mixed", "eventual"] {
        with_cluster(41, |world| async move {
            let keyspace = Keyspace::create(&world, mode, "siblings").await;
            let [leaving, reader] = keyspace.followers;
            keyspace.write(leaving, "k", put("v"), "eventual:one").await;
            let (range, _, free) = holders(&world, &keyspace.name);
            let moving = Box::pin(move_replica(&world, range, node_id(leaving), free));
            let fallback = Box::pin(async {
                loop {
                    let got = world
                        .get(reader, keyspace.get_request("k", "eventual:all"))
                        .await;
                    if !got.found || !got.receipt.as_ref().unwrap().fallback.is_empty() {
                        return got;
                    }
                    sleep(Duration::from_millis(5)).await;
                }
            });
            if let Either::Right((got, _)) = select(moving, fallback).await {
                panic!("{mode}: {got:?}");
            }
        });
    }
}

#[test]
fn a_write_at_one_at_the_new_primary_replaces_a_write_at_all() {
    with_cluster(42, |world| async move {
        let keyspace = Keyspace::create(&world, "eventual", "siblings").await;
        let [leaving, writer] = keyspace.followers;
        let (range, _, free) = holders(&world, &keyspace.name);
        let writes = async {
            for _ in 0..30 {
                keyspace
                    .write(writer, "k", put("old"), "eventual:all")
                    .await;
                sleep(Duration::from_millis(100)).await;
                keyspace
                    .write(keyspace.stand_in, "k", put("new"), "eventual:one")
                    .await;
                assert_eq!(keyspace.read(writer, "k", "eventual:all").await, ["new"]);
            }
        };
        futures::join!(move_replica(&world, range, node_id(leaving), free), writes);
    });
}
