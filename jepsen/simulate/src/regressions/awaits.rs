//! Requests that wait for background work.

use super::*;

/// It waited for the timer of absorption, which is longer than this timeout.
#[test]
fn await_of_an_eventual_write_hastens_its_absorption() {
    script(plan(3, Workload::Mixed), async |world| {
        for key in 0..4 {
            sleep(DETECTION_TIME).await;
            world.try_put(0, key, 1, STRICT_ONE).await.unwrap();
            let get = Request::Get(get_request(world.keyspace(), key, Level::ONE));
            let got = world.serve(0, TIMEOUT, get).await.unwrap();
            let request = Request::AwaitConverged(v1::AwaitConvergedRequest {
                keyspace: world.keyspace().to_owned(),
                key: encode_key(key),
                context: got.receipt().unwrap().context.clone(),
                ..v1::AwaitConvergedRequest::default()
            });
            world.serve(1, Duration::from_millis(75), request).await.unwrap();
        }
    });
}

/// A primary that had the catalog, but had not opened its replica yet, refused the first writes.
#[test]
fn new_keyspace_serves_while_a_primary_opens_its_replica() {
    script(plan(3, Workload::Mixed), async |world| {
        world.all().for_each(|at| world.disk(at).set_sync_latency(Duration::from_millis(50)));
        let request = v1::CreateKeyspaceRequest { name: "new".to_owned(), ..Default::default() };
        let writes = futures::future::join_all(world.all().map(|at| (at, &world)).map(
            |(at, world)| async move {
                let raft = world.process(at).unwrap().raft;
                drop(
                    raft.watch_catalog().wait_for(|it| it.keyspace("new").is_some()).await.unwrap(),
                );
                let is_opening = raft.opened_epoch() < raft.catalog().epoch();
                let put = Request::Put(put_request("new", 0, 1, STRICT_ONE));
                world.serve(at, TIMEOUT, put).await.unwrap();
                is_opening
            },
        ));
        let (created, were_opening) = tokio::join!(world.request_keyspace(request), writes);
        created.unwrap();
        assert!(were_opening.contains(&true));
    });
}
