//! Prefix deletes at eventual levels.

use bytes::Bytes;
use quorate_proto::v1;

use crate::cluster::splits::split;
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{Leveled, delete, in_mode, put, scan};

/// Takes all steps of a prefix delete, each at another node. Returns the number of deleted keys.
pub async fn delete_prefix(
    world: &TestCluster,
    keyspace: &str,
    prefix: &'static str,
    at: &str,
) -> u64 {
    let (mut deleted, mut page_token) = (0, Bytes::new());
    for node in (0..world.nodes.len()).cycle() {
        let request =
            v1::DeleteRequest { prefix: true, page_token, ..delete(keyspace, prefix).at(at) };
        if at == "eventual" && node == 1 {
            // An attempt whose response is lost.
            world.call(0, request.clone()).await;
        }
        let step = world.call(node, request).await;
        (deleted, page_token) = (deleted + step.deleted, step.next_page_token);
        if page_token.is_empty() {
            break;
        }
    }
    deleted
}

#[test]
fn exactly_the_keys_with_the_prefix_are_deleted() {
    with_cluster(5, |world| async move {
        for (name, mode, partitioning, count) in [
            ("ordered", "eventual", "ordered", 300),
            ("hashed", "eventual", "hash(3)", 20),
            ("mixed", "mixed", "ordered", 20),
        ] {
            let mut options = in_mode(mode);
            options.partitioning = partitioning.to_owned();
            world.create(name, options).await;
            let keys = (0..count).map(|number| format!("p/{number:03}"));
            for key in keys.chain(["p", "p0"].map(String::from)) {
                world.call(0, put(name, &key, "v").at("eventual")).await;
            }
            if name != "hashed" {
                split(&world, name, "p/010").await;
            }
            assert_eq!(delete_prefix(&world, name, "p/", "eventual").await, count, "{name}");
            assert_eq!(delete_prefix(&world, name, "p/", "eventual").await, 0, "{name}");
            let scan = scan(name, "").at("eventual");
            let left = world.call(1, scan).await.entries;
            assert_eq!(Vec::from_iter(left.into_iter().map(|row| row.key)), ["p", "p0"], "{name}");
        }
    });
}
