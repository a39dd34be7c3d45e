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
