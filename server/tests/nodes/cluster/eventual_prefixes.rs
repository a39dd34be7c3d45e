//! Prefix deletes at eventual levels.

use bytes::Bytes;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};

use crate::cluster::splits::split;
use crate::cluster::world::{TestCluster, at_level, level, put, with_cluster};

/// Takes all steps of a prefix delete, each at another node. Returns the number of deleted keys.
pub async fn delete_prefix(
    world: &TestCluster,
    keyspace: &str,
    prefix: &'static str,
    at: &str,
) -> u64 {
    let (mut deleted, mut page_token) = (0, Bytes::new());
    for node in (0..world.nodes.len()).cycle() {
        let request = Request::Delete(v1::DeleteRequest {
            keyspace: keyspace.to_owned(),
            key: prefix.into(),
            prefix: true,
            consistency: level(at),
            page_token,
            ..v1::DeleteRequest::default()
        });
        if at == "eventual" && node == 1 {
            // An attempt whose response is lost.
            world.request(0, request.clone()).await.unwrap();
        }
        let Response::Delete(step) = world.request(node, request).await.unwrap() else {
            panic!("unexpected response");
        };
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
            let (mode, partitioning) = (mode.to_owned(), partitioning.to_owned());
            world
                .create(
                    name,
                    v1::KeyspaceOptions {
                        mode,
                        partitioning,
                        ..Default::default()
                    },
                )
                .await;
            let keys = (0..count).map(|number| format!("p/{number:03}"));
            for key in keys.chain(["p", "p0"].map(String::from)) {
                world
                    .request(0, at_level(put(name, &key, "v"), "eventual"))
                    .await
                    .unwrap();
            }
            if name != "hashed" {
                split(&world, name, "p/010").await;
            }
            assert_eq!(
                delete_prefix(&world, name, "p/", "eventual").await,
                count,
                "{name}"
            );
            assert_eq!(
                delete_prefix(&world, name, "p/", "eventual").await,
                0,
                "{name}"
            );
            let scan = v1::ScanRequest {
                keyspace: name.to_owned(),
                consistency: level("eventual"),
                ..Default::default()
            };
            let left = world.scan(1, scan).await.unwrap().entries;
            assert_eq!(
                Vec::from_iter(left.into_iter().map(|row| row.key)),
                ["p", "p0"],
                "{name}"
            );
        }
    });
}
