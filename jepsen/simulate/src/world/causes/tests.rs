//! Negative controls: each check must object to an error that has no cause. The last tests script bugs that the checks found.

use quorate_proto::v1::pipeline_response::Response;
use tokio::time::sleep;

use super::*;
use crate::plan::{Family, Options, Plan};
use crate::receipts::Exchange;
use crate::request::{Failure, Level, get_request, put_request};
use crate::run_thread::{run_isolated, seeded_runtime};
use crate::trace::Trace;
use crate::workload::Workload;
use crate::world::DEFAULT_KEYSPACE;

/// Runs `steps` on five healthy nodes. Returns the kinds of the violations.
fn violations(steps: impl AsyncFnOnce(&Arc<World>, Request) + Send + 'static) -> Vec<String> {
    let workloads = vec![Workload::Registers];
    let options = Options { family: Family::Calm, nodes: Some(5), workloads, ..Options::default() };
    let mut plan = Plan::from_seed(1, &options);
    plan.settings = crate::SETTINGS.iter().fold(plan.settings, |all, it| all.with_simplest(it));
    let run = async move || {
        let world = World::start(plan, Trace::new(false)).await.unwrap();
        sleep(RECOVERY_TIME * 3).await;
        let mut put = put_request(DEFAULT_KEYSPACE, 1, 1, Level::Linearizable);
        put.request_id = Some(v1::RequestId::default());
        steps(&world, Request::Put(put)).await;
        world.violations().iter().map(|it| it.split(':').next().unwrap().to_owned()).collect()
    };
    run_isolated(move || seeded_runtime(1).block_on(run())).unwrap()
}

fn refuse(world: &World, node: usize, request: &Request, reason: Reason) {
    let error = v1::Error { reason: reason.to_string(), ..v1::Error::default() };
    world.check_error(node, Instant::now() - Duration::from_secs(1), Some(request), &error);
}

#[test]
fn a_healthy_cluster_justifies_no_error_of_a_plain_put() {
    let found = violations(async |world, put| {
        Reason::ALL.iter().for_each(|it| refuse(world, 0, &put, *it))
    });
    assert_eq!(found, Vec::from_iter(Reason::ALL.iter().map(|it| format!("unjustified {it}"))));
}

#[test]
fn a_fault_justifies_only_the_errors_that_it_can_cause() {
    let found = violations(async |world, put| {
        let catalog = world.newest_catalog();
        let replicas = &catalog.keyspace(DEFAULT_KEYSPACE).unwrap().ranges[0].replicas;
        let replicas = Vec::from_iter(replicas.iter().copied().map(node_index));
        let refuse = |reason| refuse(world, replicas[0], &put, reason);
        world.set_stalled(world.others(&replicas)[0], true);
        refuse(Reason::NoLeader);
        world.set_stalled(replicas[1], true);
        refuse(Reason::TimedOut);
        refuse(Reason::NoMajority);
        world.set_stalled(replicas[1], false);
        sleep(RECOVERY_TIME * 2).await;
        refuse(Reason::HoldersMissing);
    });
    assert_eq!(
        found,
        ["NO_LEADER", "NO_MAJORITY", "HOLDERS_MISSING"].map(|it| format!("unjustified {it}"))
    );
}

#[test]
fn a_stand_in_justifies_a_session_error_only_while_it_withholds_hints() {
    let found = violations(async |world, mut put| {
        let catalog = world.newest_catalog();
        let replicas = &catalog.keyspace(DEFAULT_KEYSPACE).unwrap().ranges[0].replicas;
        let replicas = Vec::from_iter(replicas.iter().copied().map(node_index));
        let stand_in = world.others(&replicas)[0];
        let Request::Put(fields) = &mut put else { unreachable!() };
        fields.consistency.as_mut().unwrap().session_token = "token".into();
        world.isolate(stand_in);
        sleep(RECOVERY_TIME).await;
        refuse(world, replicas[0], &put, Reason::TimedOut);
        let hinted = Request::Put(put_request(DEFAULT_KEYSPACE, 1, 1, Level::ONE));
        world.serve(stand_in, RECOVERY_TIME, hinted).await.unwrap();
        refuse(world, replicas[0], &put, Reason::NotCaughtUp);
    });
    assert_eq!(found, ["unjustified TIMED_OUT"]);
}

#[test]
fn a_corrected_clock_justifies_errors_until_its_node_is_heard() {
    let found = violations(async |world, put| {
        world.set_clock_offset(1, 60_000);
        sleep(RECOVERY_TIME).await;
        world.isolate(0);
        world.set_clock_offset(1, 0);
        sleep(RECOVERY_TIME * 2).await;
        refuse(world, 0, &put, Reason::ClockOffset);
        assert_eq!(world.violations(), [""; 0]);
        world.network.heal();
        sleep(RECOVERY_TIME * 2).await;
        refuse(world, 0, &put, Reason::ClockOffset);
    });
    assert_eq!(found, ["unjustified CLOCK_OFFSET"]);
}

#[test]
fn an_old_heartbeat_justifies_clock_errors_only_after_a_clock_was_wrong() {
    let found = violations(async |world, put| {
        world.set_clock_offset(1, 60_000);
        world.set_clock_offset(1, 0);
        sleep(RECOVERY_TIME * 2).await;
        world.truth.lock().replayed_heartbeats.insert((1, 0));
        refuse(world, 0, &put, Reason::ClockOffset);
        assert_eq!(world.violations(), [""; 0]);
        sleep(RECOVERY_TIME * 2).await;
        refuse(world, 0, &put, Reason::ClockOffset);
    });
    assert_eq!(found, ["unjustified CLOCK_OFFSET"]);
    let found = violations(async |world, put| {
        world.truth.lock().replayed_heartbeats.insert((1, 0));
        refuse(world, 0, &put, Reason::ClockOffset);
    });
    assert_eq!(found, ["unjustified CLOCK_OFFSET"]);
}

#[test]
fn a_split_justifies_errors_until_a_restarted_node_learns_of_it() {
    let found = violations(async |world, put| {
        let catalog = world.newest_catalog();
        let replicas = &catalog.keyspace(DEFAULT_KEYSPACE).unwrap().ranges[0].replicas;
        let replicas = Vec::from_iter(replicas.iter().copied().map(node_index));
        let restarted = world.others(&replicas)[0];
        world.kill(restarted);
        let process = world.process(replicas[0]).unwrap();
        world.request_split(process, DEFAULT_KEYSPACE, "m".into()).await;
        sleep(RECOVERY_TIME * 3).await;
        world.restart(restarted).await;
        sleep(RECOVERY_TIME / 2).await;
        refuse(world, restarted, &put, Reason::RangeMoved);
        assert_eq!(world.violations(), [""; 0]);
        sleep(RECOVERY_TIME * 2).await;
        refuse(world, restarted, &put, Reason::RangeMoved);
    });
    assert_eq!(found, ["unjustified RANGE_MOVED"]);
}

#[test]
fn a_partition_does_not_justify_refusing_a_stale_read_at_a_filled_replica() {
    let found = violations(async |world, _| {
        let catalog = world.newest_catalog();
        let node = node_index(catalog.keyspace(DEFAULT_KEYSPACE).unwrap().ranges[0].replicas[0]);
        world.isolate(node);
        sleep(RECOVERY_TIME).await;
        let get = Request::Get(get_request(DEFAULT_KEYSPACE, 1, Level::Stale));
        refuse(world, node, &get, Reason::NoLeader);
    });
    assert_eq!(found, ["unjustified NO_LEADER"]);
}

#[test]
fn error_logs_overload_and_changed_results_are_reported() {
    let found = violations(async |world, put| {
        let _log = world.causes.log.collect();
        tracing::error!(alarm = "disk-full", "the disk is full");
        world.check_logs();
        (0..CALM_REFUSALS_MIN).for_each(|_| world.count_calm_refusal(""));
        let rejected = Failure { reason: Some(Reason::QuotaExceeded), ..Failure::default() };
        for result in [Ok(Response::Txn(v1::TxnResponse::default())), Err(rejected)] {
            world.check_resend(&Exchange {
                node: 0,
                started: Instant::now(),
                request: &put,
                result: &result,
            });
        }
    });
    assert_eq!(
        found,
        ["unjustified error log", "overloaded without a fault", "resent write changed its result"]
    );
}

#[test]
fn an_error_that_ends_a_stream_needs_a_cause() {
    use http_body_util::{BodyExt, Empty};
    use quorate_gateway::{request::handler::Handler, status_of};
    use tonic::codegen::http;

    let found = violations(async |world, _| {
        let failing = Handler::new(|_| {
            let error = v1::Error {
                code: 14,
                reason: Reason::NoMajority.to_string(),
                ..v1::Error::default()
            };
            let trailers = status_of(error).into_http::<()>().into_parts().0.headers;
            let body = Empty::new().with_trailers(async { Some(Ok(trailers)) });
            Box::pin(async { http::Response::new(axum::body::Body::new(body)) })
        });
        let call = http::Request::post("/quorate.v1.Watch/Watch").body(Default::default());
        let response = world.check_services(0, failing).run(call.unwrap()).await;
        assert_eq!(world.violations(), [""; 0]);
        response.into_body().collect().await.unwrap();
    });
    assert_eq!(found, ["unjustified NO_MAJORITY"]);
}

/// Such a bound was never met, because the closed timestamp was too old again by the time that it was committed.
#[test]
fn a_bound_just_above_the_clock_uncertainty_is_served() {
    let found = violations(async |world, _| {
        for node in world.all() {
            sleep(Duration::from_secs(1)).await;
            let get = get_request(DEFAULT_KEYSPACE, 1, Level::Bounded { staleness_ms: 502 });
            world.serve(node, Duration::from_secs(1), Request::Get(get)).await.unwrap();
        }
    });
    assert_eq!(found, [""; 0]);
}

/// The batch returned the error of its first operation, whose effect was `none`.
#[test]
fn a_failed_batch_reports_the_effect_of_all_its_operations() {
    use v1::operation::{Get, Operation, Put};

    let found = violations(async |world, _| {
        let catalog = world.newest_catalog();
        let node = node_index(catalog.keyspace(DEFAULT_KEYSPACE).unwrap().ranges[0].replicas[0]);
        let get = Operation::Get(Get { key: "a".into() });
        let put = Operation::Put(Put { key: "b".into(), ..Put::default() });
        let batch = Request::Batch(v1::BatchRequest {
            keyspace: DEFAULT_KEYSPACE.to_owned(),
            operations: [get, put].map(|it| v1::Operation { operation: Some(it) }).into(),
            consistency: Level::Eventual { copies: v1::Copies::Quorum, strict: false }.to_proto(),
            request_id: None,
        });
        world.isolate(node);
        let failure = world.serve(node, Duration::from_millis(300), batch).await.unwrap_err();
        assert!(failure.may_have_effect, "{}", failure.message);
    });
    assert_eq!(found, [""; 0]);
}

#[test]
fn a_failed_stand_in_justifies_only_the_timeout_of_a_retry() {
    for (strict, retry_age_us, violations_wanted) in [(true, 1, 0), (false, 1, 0), (true, 0, 1)] {
        let found = violations(async move |world, _| {
            let catalog = world.newest_catalog();
            let replicas = &catalog.keyspace(DEFAULT_KEYSPACE).unwrap().ranges[0].replicas;
            let replicas = Vec::from_iter(replicas.iter().copied().map(node_index));
            let level = Level::Eventual { copies: v1::Copies::One, strict };
            let mut put = put_request(DEFAULT_KEYSPACE, 1, 1, level);
            let retry_age_us = Some(retry_age_us);
            put.request_id = Some(v1::RequestId { retry_age_us, ..v1::RequestId::default() });
            world.kill(world.others(&replicas)[0]);
            refuse(world, replicas[0], &Request::Put(put), Reason::TimedOut);
        });
        assert_eq!(found.len(), violations_wanted, "{strict} {retry_age_us}: {found:?}");
    }
}
