//! The guarantees and receipts of consistency levels, sessions and ladders.

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::Reason;
use tonic::Code;

use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{Leveled, NEW_SESSION, get, in_mode, put};

fn read(name: &str) -> v1::GetRequest {
    get("default", "k").at(name)
}

#[test]
fn receipts_report_level_node_and_staleness() {
    with_cluster(21, |world| async move {
        world.await_filled("default").await;
        let written = world.put(0, "default", "k", "v").await;
        let (holders, _) = world.replicas("default", "k");
        for node in 0..4 {
            for (name, wire) in [
                ("stale", v1::Level::Stale),
                ("bounded:2000", v1::Level::Bounded),
                ("linearizable", v1::Level::Linearizable),
            ] {
                let receipt = world.call(node, read(name)).await.receipt.unwrap();
                assert_eq!(receipt.level.unwrap().level, wire as i32);
                assert!(holders.contains(&usize::try_from(receipt.node - 1).unwrap()));
                if holders.contains(&node) {
                    assert_eq!(receipt.node, node as u64 + 1, "served by the local replica");
                }
                match wire {
                    v1::Level::Linearizable => {
                        assert_eq!(receipt.staleness_ms, Some(0));
                        assert!(receipt.revision >= written.revision);
                    }
                    v1::Level::Bounded => assert!(receipt.staleness_ms.unwrap() <= 2000),
                    _ => assert!(receipt.staleness_ms.is_some()),
                }
            }
        }
    });
}

#[test]
fn a_session_reads_its_own_writes_anywhere() {
    with_cluster(22, |world| async move {
        let mut token = NEW_SESSION;
        for round in 0..40u32 {
            let value = format!("{round}");
            let write = put("default", "k", &value).in_session(&token);
            let written = world.call(0, write).await;
            token = written.receipt.unwrap().session_token;
            let node = usize::try_from(round % 4).unwrap();
            let seen = world.call(node, read("session").in_session(&token)).await;
            assert_eq!(seen.entry.unwrap().value, value);
            let receipt = seen.receipt.unwrap();
            assert!(receipt.revision >= written.revision);
            token = receipt.session_token;
        }
        let without = world.request(0, read("session")).await.unwrap_err();
        assert_eq!(without.code(), Code::InvalidArgument);
        let corrupt = read("session").in_session(&Bytes::from_static(b"garbage"));
        let error = world.request(0, corrupt).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::TokenInvalid));
    });
}

#[test]
fn levels_unsupported_by_the_mode_are_rejected() {
    with_cluster(23, |world| async move {
        for mode in ["strong", "eventual"] {
            world.create(mode, in_mode(mode)).await;
        }
        let refused = async |keyspace: &str, name: &str| {
            let request = get(keyspace, "k").at(name);
            world.request(1, request).await.unwrap_err().reason().unwrap()
        };
        assert_eq!(refused("strong", "eventual").await, Reason::LevelNotServed);
        assert_eq!(refused("eventual", "linearizable").await, Reason::LevelNotServed);
        assert_eq!(refused("eventual", "stale").await, Reason::LevelNotServed);
        // The level is supported, but requires a token.
        assert_eq!(refused("eventual", "session").await, Reason::FieldInvalid);
    });
}

#[test]
fn a_keyspace_without_a_log_serves_eventual_levels() {
    with_cluster(23, |world| async move {
        world.create("carts", in_mode("eventual")).await;
        let written = world.put(1, "carts", "k", "v").await;
        assert!(!written.dot.is_empty());
        for node in 0..world.gateways.len() {
            let got = world.call(node, get("carts", "k")).await;
            assert_eq!(got.entry.unwrap().value, "v");
            let receipt = got.receipt.unwrap();
            assert_eq!(receipt.replicas.len(), 2);
            assert!(!receipt.context.is_empty());
        }
    });
}

/// Regression: only write receipts gave the reasons; read receipts had just the rung.
#[test]
fn a_ladder_read_reports_its_failed_rungs() {
    with_cluster(25, |world| async move {
        world.put(0, "default", "k", "v").await;
        let leader = world.leader("default", "k").await;
        world.isolate(leader);
        tokio::time::sleep(std::time::Duration::from_secs(3)).await;
        let ladder = read("linearizable@300 > bounded:1500@300 > stale");
        let receipt = world.call(leader, ladder).await.receipt.unwrap();
        assert_eq!(receipt.rung, 2);
        assert_eq!(receipt.failed.len(), 2, "{receipt:?}");
    });
}

async fn rung_of(world: &TestCluster, node: usize, name: &str) -> u32 {
    world.call(node, read(name)).await.receipt.unwrap().rung
}

#[test]
fn a_ladder_takes_the_first_rung_that_can_be_met() {
    with_cluster(24, |world| async move {
        world.put(0, "default", "k", "v").await;
        let ladder = "linearizable@300 > bounded:1500@300 > stale";
        assert_eq!(rung_of(&world, 0, ladder).await, 0);
        let leader = world.leader("default", "k").await;
        world.isolate(leader);
        // Once isolated, the node can serve neither linearizable nor bounded reads, but still has its data.
        tokio::time::sleep(std::time::Duration::from_secs(3)).await;
        let response = world.call(leader, read(ladder)).await;
        assert_eq!(response.entry.unwrap().value, "v");
        assert_eq!(response.receipt.unwrap().rung, 2);
        let error = world.request(leader, read("linearizable")).await.unwrap_err();
        assert_eq!((error.code(), error.reason()), (Code::Unavailable, Some(Reason::NoMajority)));
        let error = world.request(leader, read("bounded:1500")).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::StalenessExceeded), "{error}");
        world.network.heal();
    });
}
