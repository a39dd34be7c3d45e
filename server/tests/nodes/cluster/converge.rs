//! `AwaitConverged`: waiting until all primaries have the writes of a session or a context.

use std::time::Duration;

use bytes::Bytes;
use quorate_gateway::GatewayError;
use quorate_proto::v1;
use quorate_types::Reason;
use tonic::Code;

use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{Leveled, NEW_SESSION, ONE, get, in_mode, level, put};

async fn wait(
    world: &TestCluster,
    node: usize,
    request: v1::AwaitConvergedRequest,
    within: Duration,
) -> Result<v1::Receipt, GatewayError> {
    let done = world.request_with_timeout(node, within, request).await?;
    Ok(done.receipt.unwrap())
}

fn token_request(keyspace: &str, token: &Bytes) -> v1::AwaitConvergedRequest {
    v1::AwaitConvergedRequest {
        keyspace: keyspace.to_owned(),
        session_token: token.clone(),
        ..v1::AwaitConvergedRequest::default()
    }
}

async fn put_in_session(
    world: &TestCluster,
    node: usize,
    (keyspace, key): (&str, &str),
    at: Option<&str>,
    token: &Bytes,
) -> Bytes {
    let mut request = put(keyspace, key, "v");
    request.consistency = at.and_then(level);
    let written = world.call(node, request.in_session(token)).await;
    written.receipt.unwrap().session_token
}

#[test]
fn await_converged_returns_once_all_primaries_have_the_writes() {
    with_cluster(101, |world| async move {
        for (mode, at) in
            [("strong", None), ("mixed", Some("eventual:one")), ("eventual", Some("eventual:one"))]
        {
            world.create(mode, in_mode(mode)).await;
            let mut token = NEW_SESSION;
            for (node, key) in ["a", "b", "c", "d"].into_iter().enumerate() {
                token = put_in_session(&world, node, (mode, key), at, &token).await;
            }
            let request = token_request(mode, &token);
            let receipt = wait(&world, 3, request, Duration::from_secs(10)).await.unwrap();
            assert_eq!(receipt.replicas.len(), 3, "{mode}: {receipt:?}");
            assert!(receipt.session_token.len() <= token.len());
            // Every replica now has the write, and it is committed.
            for node in 0..4 {
                let at = if mode == "eventual" { "eventual:one" } else { "stale" };
                let request = get(mode, "d").at(at).in_session(&receipt.session_token);
                let got = world.call(node, request).await;
                assert_eq!(got.entry.unwrap().value, "v", "{mode} at {node}");
                assert!(!got.receipt.unwrap().tentative);
            }
        }
    });
}

#[test]
fn a_timeout_lists_the_lagging_nodes() {
    with_cluster(102, |world| async move {
        world.put(0, "default", "k", "old").await;
        let (holders, _) = world.replicas("default", "k");
        let isolated = holders[0];
        world.isolate(isolated);
        let target = ("default", "k");
        let token =
            put_in_session(&world, isolated, target, Some("eventual:one"), &NEW_SESSION).await;
        let within = Duration::from_secs(2);
        for node in [isolated, holders[1]] {
            let error = wait(&world, node, token_request("default", &token), within).await;
            let error = error.unwrap_err();
            assert_eq!(error.code(), Code::DeadlineExceeded, "{error}");
            assert_eq!(error.reason(), Some(Reason::NotConverged), "{error}");
            let wire = v1::Error::from(error);
            for other in holders.iter().filter(|other| **other != isolated) {
                let word = format!("node {} of range", other + 1);
                assert!(wire.metadata["lacking"].contains(&word), "{wire:?}");
            }
        }
        world.network.heal();
        let request = token_request("default", &token);
        wait(&world, isolated, request, Duration::from_secs(20)).await.unwrap();
        assert_eq!(world.value(holders[1], "default", "k").await.unwrap(), "v");
    });
}

#[test]
fn await_converged_needs_either_a_context_or_a_token() {
    with_cluster(103, |world| async move {
        put_in_session(&world, 1, ("default", "k"), Some("eventual:one"), &NEW_SESSION).await;
        let request = get("default", "k").at(ONE);
        let context = world.call(1, request).await.receipt.unwrap().context;
        let request = v1::AwaitConvergedRequest {
            keyspace: "default".to_owned(),
            key: Bytes::from_static(b"k"),
            context,
            ..v1::AwaitConvergedRequest::default()
        };
        let within = Duration::from_secs(10);
        let receipt = wait(&world, 0, request.clone(), within).await.unwrap();
        assert_eq!(receipt.replicas.len(), 3, "{receipt:?}");
        let both = v1::AwaitConvergedRequest { session_token: NEW_SESSION, ..request.clone() };
        let other_key = v1::AwaitConvergedRequest { key: Bytes::from_static(b"l"), ..request };
        let none = token_request("default", &Bytes::new());
        for (request, reason) in [
            (both, Reason::FieldInvalid),
            (none, Reason::FieldInvalid),
            (other_key, Reason::ContextInvalid),
        ] {
            let error = wait(&world, 0, request, within).await.unwrap_err();
            assert_eq!(error.reason(), Some(reason), "{error}");
            assert_eq!(error.code(), Code::InvalidArgument);
        }
    });
}
