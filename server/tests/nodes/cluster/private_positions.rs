//! Page tokens reveal nothing about keys outside the bounds of their request.

use bytes::Bytes;
use quorate_cluster::catalog::next_epoch;
use quorate_proto::v1;
use quorate_types::limits::BATCH_OPERATIONS_MAX;

use crate::cluster::indexes::{build, by_town, in_town, query, query_all};
use crate::cluster::splits::{KEYSPACE, split};
use crate::cluster::world::{TestCluster, deadline, with_cluster};
use crate::requests::{batch, delete, op_put, strong};

fn reveals_secret(token: &Bytes) -> bool {
    token.windows(6).any(|bytes| bytes == b"secret")
}

/// Writes `count` keys with a prefix, each with a different town.
async fn put_many(world: &TestCluster, prefix: &str, count: usize) {
    let put = |index| op_put(&format!("{prefix}{index}"), &in_town(&format!("secret-{index}")));
    let operations: Vec<v1::Operation> = (0..count).map(put).collect();
    for operations in operations.chunks(BATCH_OPERATIONS_MAX) {
        let batch = batch(KEYSPACE, operations.to_vec());
        world.call(0, batch).await;
    }
}

#[test]
fn query_tokens_hide_the_entries_of_other_keys() {
    with_cluster(411, async |world| {
        world.create(KEYSPACE, strong("ordered")).await;
        build(&world, KEYSPACE, by_town()).await;
        world.put(0, KEYSPACE, "own/1", &in_town("a")).await;
        world.put(0, KEYSPACE, "own/2", &in_town("z")).await;
        put_many(&world, "other/", 4_200).await;
        let request = v1::QueryRequest {
            prefix: "own/".into(),
            limit: 1,
            ..query(KEYSPACE, "", "linearizable")
        };
        let first_token = async || world.call(0, request.clone()).await.next_page_token;
        // Without access control, the token shows where the page ends.
        let plain = first_token().await;
        // Access control without a key in the catalog, as release 2 leaves it if no user has a password.
        let enabled = world.nodes[0].update_catalog(deadline(), |base| {
            let mut next = next_epoch(base);
            next.access.get_or_insert_default().enabled = true;
            Ok(next)
        });
        enabled.await.unwrap();
        let encrypted = first_token().await;
        assert!(reveals_secret(&plain) && !reveals_secret(&encrypted));
        for page_token in [encrypted, plain] {
            let rest = v1::QueryRequest { page_token, ..request.clone() };

            world.call(3, rest.clone()).await;
            let rows = query_all(&world, rest).await;
            assert_eq!(rows, [(in_town("z"), "own/2".to_owned())]);
        }
    });
}

#[test]
fn prefix_deletion_tokens_hide_the_start_of_the_range() {
    with_cluster(412, async |world| {
        world.create(KEYSPACE, strong("ordered")).await;
        split(&world, KEYSPACE, "other/secret").await;
        put_many(&world, "own/", 1_001).await;
        let request = v1::DeleteRequest { prefix: true, ..delete(KEYSPACE, "own/") };
        let step = world.call(0, request).await;
        assert!(!step.next_page_token.is_empty() && !reveals_secret(&step.next_page_token));
    });
}
