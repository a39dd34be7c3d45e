//! Requests that wait for background work.

use super::*;

/// It waited for the timer of absorption, which is longer than this timeout.
#[test]
fn await_of_an_eventual_write_hastens_its_absorption() {
    script(plan(3, Workload::Mixed), async |world| {
        for key in 0..4 {
            sleep(DETECTION_TIME).await;
            let written = world.try_put(0, key, 1, STRICT_ONE).await.unwrap();
            let request = Request::AwaitConverged(v1::AwaitConvergedRequest {
                keyspace: world.keyspace().to_owned(),
                session_token: written.session_token,
                ..v1::AwaitConvergedRequest::default()
            });
            world.serve(1, Duration::from_millis(75), request).await.unwrap();
        }
    });
}
