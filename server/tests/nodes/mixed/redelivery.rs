//! Forwarded requests that are delivered again after their coordinator has restarted.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::internal::envelope::Body;
use quorate_simulate::{node_id, node_index};

use crate::mixed::requests::{ALL, WriteContext};
use crate::mixed::run::assert_no_violations;
use crate::mixed::world::Settings;

const KEY: &str = "key-0";
/// Long enough for replication, absorption and heartbeats.
const SETTLE_TIME: Duration = Duration::from_secs(3);

#[test]
fn a_forwarded_put_redelivered_after_a_restart_does_not_revive_its_value() {
    assert_no_violations(1, Settings::default(), async |world| {
        tokio::time::sleep(SETTLE_TIME).await;
        let outside = world.stand_in();
        let forwarded = Arc::new(Mutex::new(None));
        let captured = forwarded.clone();
        world.network.watch(move |_, to, _, envelope, _| {
            if matches!(envelope.body, Some(Body::Forward(_))) {
                captured.lock().get_or_insert((to, envelope.clone()));
            }
        });
        let nothing = WriteContext::empty();
        world.must_put(outside, KEY, "old", ALL, &nothing).await;
        let (coordinator, envelope) = forwarded.lock().clone().unwrap();
        let at = node_index(coordinator);
        let saw = WriteContext::from_read(&world.read(at, KEY, ALL).await.unwrap());
        world.must_put(at, KEY, "new", ALL, &saw).await;

        world.kill(at);
        world.restart(at).await;
        tokio::time::sleep(SETTLE_TIME).await;
        let handler = world.process(at).unwrap().raft.peer_handler();
        let handler = handler.upgrade().unwrap();
        let incarnation = world.process(outside).unwrap().raft.incarnation();
        handler.receive(node_id(outside), incarnation, vec![envelope]).unwrap();
        tokio::time::sleep(SETTLE_TIME).await;

        for node in world.all() {
            assert_eq!(world.read(node, KEY, ALL).await.unwrap().texts(), ["new"]);
        }
    });
}
