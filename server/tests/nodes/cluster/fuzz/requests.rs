//! Requests of every kind to the gateways of a simulated cluster, in keyspaces of every mode.

use std::time::Duration;

use prost_reflect::{DescriptorPool, DynamicMessage};
use quorate_proto::v1::pipeline_request::Request;
use quorate_proto::{FILE_DESCRIPTOR_SET, v1};

use super::messages::Maker;
use super::{assert_no_panic, each_seed};
use crate::cluster::world::{NODES, PATIENCE, at_level, get, hashed, in_world, level, put, strong};

const REQUESTS: u64 = 4000;
const KEYSPACES: [&str; 5] = ["default", "default", "strong", "eventual", "maps"];

#[test]
fn no_request_harms_a_cluster() {
    let pool = &DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap();
    let kind = |name| pool.get_message_by_name(name).unwrap();
    let answer_of = |response| {
        let mut answer = DynamicMessage::new(kind("quorate.v1.PipelineResponse"));
        let typed = v1::PipelineResponse { id: 0, response };
        answer.transcode_from(&typed).unwrap();
        answer
    };
    each_seed(|seed| {
        in_world(seed, |world| async move {
            world.create("strong", strong("hash(2)")).await;
            world
                .create(
                    "eventual",
                    v1::KeyspaceOptions {
                        mode: "eventual".to_owned(),
                        ..hashed(2)
                    },
                )
                .await;
            world
                .create(
                    "maps",
                    v1::KeyspaceOptions {
                        conflict: "map".to_owned(),
                        ..hashed(2)
                    },
                )
                .await;
            let (mut maker, mut served) = (Maker::new(seed, &KEYSPACES), 0);
            // One request for each kind of token comes first.
            let scan = v1::ScanRequest {
                keyspace: "default".to_owned(),
                limit: 1,
                consistency: level("linearizable"),
                ..Default::default()
            };
            for request in [
                put("default", "own/a", "v"),
                put("default", "own/b", "v"),
                Request::Scan(scan),
                Request::Get(v1::GetRequest {
                    consistency: Some(v1::Consistency {
                        session_token: vec![0].into(),
                        ..level("session").unwrap()
                    }),
                    ..get("default", "own/a")
                }),
                at_level(put("eventual", "own/a", "v"), "eventual:one"),
                at_level(Request::Get(get("eventual", "own/a")), "eventual:one"),
            ] {
                maker.learn(&answer_of(Some(world.ask(0, request).await.unwrap())));
            }
            for number in 0..REQUESTS {
                let made = maker.message(&kind("quorate.v1.PipelineRequest"), 0);
                let request = made
                    .transcode_to::<v1::PipelineRequest>()
                    .unwrap()
                    .request
                    .unwrap();
                let asked = world.ask_within(
                    (number % NODES) as usize,
                    Duration::from_millis(300),
                    request.clone(),
                );
                let answer = tokio::time::timeout(PATIENCE, asked).await;
                assert_no_panic(&request);
                let response = answer
                    .unwrap_or_else(|_| panic!("no response to {request:?}"))
                    .ok();
                served += u64::from(response.is_some());
                maker.learn(&answer_of(response));
            }
            assert_eq!(maker.missing_tokens(), [""; 0]);
            assert!(
                served > REQUESTS / 20,
                "too few requests succeeded: {served}"
            );
            for keyspace in ["default", "strong", "eventual"] {
                world.put(0, keyspace, "afterwards", "v").await;
                assert_eq!(
                    world.value(1, keyspace, "afterwards").await.as_deref(),
                    Some("v")
                );
            }
        });
    });
}
