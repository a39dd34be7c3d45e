//! Requests of every kind to the gateways of a simulated cluster, in keyspaces of every mode.

use std::time::Duration;

use prost_reflect::{DescriptorPool, DynamicMessage};
use quorate_proto::{FILE_DESCRIPTOR_SET, v1};

use super::messages::MessageGenerator;
use super::{assert_no_panic, each_seed};
use crate::cluster::world::{NODES, TIMEOUT, with_cluster};
use crate::requests::{
    Call, LINEARIZABLE, Leveled, NEW_SESSION, ONE, get, hashed, put, scan, strong,
};

const REQUESTS: u64 = 4000;
const KEYSPACES: [&str; 5] = ["default", "default", "strong", "eventual", "maps"];

#[test]
fn a_cluster_survives_random_requests() {
    let pool = &DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap();
    let kind = |name| pool.get_message_by_name(name).unwrap();
    let to_dynamic = |response| {
        let mut reply = DynamicMessage::new(kind("quorate.v1.PipelineResponse"));
        let typed = v1::PipelineResponse { response, ..Default::default() };
        reply.transcode_from(&typed).unwrap();
        reply
    };
    each_seed(|seed| {
        with_cluster(seed, |world| async move {
            world.create("strong", strong("hash(2)")).await;
            world
                .create(
                    "eventual",
                    v1::KeyspaceOptions { mode: "eventual".to_owned(), ..hashed(2) },
                )
                .await;
            world
                .create("maps", v1::KeyspaceOptions { conflict: "map".to_owned(), ..hashed(2) })
                .await;
            let (mut generator, mut served) = (MessageGenerator::new(seed, &KEYSPACES), 0);
            // One request for each kind of token comes first.
            let scan = v1::ScanRequest { limit: 1, ..scan("default", "").at(LINEARIZABLE) };
            let in_session = get("default", "own/a").at("session");
            let in_session = in_session.in_session(&NEW_SESSION);
            for request in [
                put("default", "own/a", "v").untyped(),
                put("default", "own/b", "v").untyped(),
                scan.untyped(),
                in_session.untyped(),
                put("eventual", "own/a", "v").at(ONE).untyped(),
                get("eventual", "own/a").at(ONE).untyped(),
            ] {
                generator.record_tokens(&to_dynamic(Some(world.call(0, request).await)));
            }
            for number in 0..REQUESTS {
                let message = generator.message(&kind("quorate.v1.PipelineRequest"), 0);
                let request =
                    message.transcode_to::<v1::PipelineRequest>().unwrap().request.unwrap();
                let pending = world.request_with_timeout(
                    number as usize % NODES,
                    Duration::from_millis(300),
                    request.clone(),
                );
                let reply = tokio::time::timeout(TIMEOUT, pending).await;
                assert_no_panic(&request);
                let response = reply.unwrap_or_else(|_| panic!("no response to {request:?}")).ok();
                served += u64::from(response.is_some());
                generator.record_tokens(&to_dynamic(response));
            }
            assert_eq!(generator.missing_tokens(), [""; 0]);
            assert!(served > REQUESTS / 20, "too few requests succeeded: {served}");
            for keyspace in ["default", "strong", "eventual"] {
                world.put(0, keyspace, "afterwards", "v").await;
                assert_eq!(world.value(1, keyspace, "afterwards").await.as_deref(), Some("v"));
            }
        });
    });
}
