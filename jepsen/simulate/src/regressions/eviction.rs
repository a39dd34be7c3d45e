//! Scripts of keyspaces that evict keys (`gateway/src/background/eviction.rs`).

use super::*;

/// A replica that was still being filled measured another replica of a cache, and then did not check again
/// until its own data changed.
#[test]
fn cache_shrinks_while_its_first_replica_is_being_filled() {
    script(plan(4, Workload::Cache), async |world| {
        let ((range, primaries), new) = (world.locate(0), world.stand_in());
        world.try_put(primaries[1], 0, 0, Level::ONE).await.unwrap();
        world.withhold_fills();
        world.move_replica(primaries[0], new).await;
        sleep(DETECTION_TIME).await;
        // The new replica misses all writes.
        world.network.lose_matching(
            node_id(new),
            |body| matches!(body, Body::Eventual(_)),
            6 * TIMEOUT,
        );
        for key in 1..100 {
            world.try_put(primaries[1], key, 1 << 40, Level::ONE).await.unwrap();
        }
        sleep(DETECTION_TIME).await;
        assert_eq!(world.locate(0).1[0], new);
        assert!(!world.process(new).unwrap().eventual.is_filled(range));
        let oldest = Request::Get(get_request(world.keyspace(), 1, Level::ONE));
        let got = world.serve(primaries[1], TIMEOUT, oldest).await;
        assert!(matches!(&got, Ok(Response::Get(it)) if !it.found), "{got:?}");
    });
}

/// The pause after a check grew with its duration, although that was spent on round trips between regions.
#[test]
fn cache_in_distant_regions_is_checked_without_long_pauses() {
    static SCANS: Mutex<Vec<Instant>> = Mutex::new(Vec::new());
    let mut plan = plan(3, Workload::Cache);
    plan.settings.has_regions = true;
    script(plan, async |world| {
        let mut request = Workload::Cache.create_request(&world.plan);
        request.name = "wide".to_owned();
        request.options.as_mut().unwrap().partitioning = "hash(64)".to_owned();
        world.create_keyspace(request).await.unwrap();
        sleep(TIMEOUT).await;
        world.network.watch(|_, _, _, envelope, event| {
            let is_step = matches!(envelope.body, Some(Body::Transaction(_)));
            SCANS.lock().extend((is_step && event == DeliveryEvent::Sent).then(Instant::now));
        });
        sleep(2 * TIMEOUT).await;
        let pause = SCANS.lock().windows(2).map(|it| it[1] - it[0]).max().unwrap();
        assert!(pause < Duration::from_secs(1), "{pause:?}");
    });
}
