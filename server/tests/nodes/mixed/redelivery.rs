//! Forwarded requests that are delivered again after their coordinator has restarted.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::internal::envelope::Body;

use crate::mixed::asking::{ALL, Saw};
use crate::mixed::run::must_be_right;
use crate::mixed::world::{Settings, id_of};

const KEY: &str = "key-0";
/// Long enough for replication, absorption and heartbeats.
const SETTLE_TIME: Duration = Duration::from_secs(3);

#[test]
fn a_forwarded_put_redelivered_after_a_restart_does_not_revive_its_value() {
    must_be_right(1, Settings::default(), async |world| {
        tokio::time::sleep(SETTLE_TIME).await;
        let primaries = world.primaries();
        let outside = world.all().find(|at| !primaries.contains(at)).unwrap();
        let forwarded = Arc::new(Mutex::new(None));
        let captured = forwarded.clone();
        world.network.watch(move |_, to, _, envelope, _| {
            if matches!(envelope.body, Some(Body::Forward(_))) {
                captured.lock().get_or_insert((to, envelope.clone()));
            }
        });
        let nothing = Saw::nothing();
        world.put(outside, KEY, "old", ALL, &nothing).await.unwrap();
        let (coordinator, envelope) = forwarded.lock().clone().unwrap();
        let at = world.all().find(|at| id_of(*at) == coordinator).unwrap();
        let saw = Saw::of(&world.read(at, KEY, ALL).await.unwrap());
        world.put(at, KEY, "new", ALL, &saw).await.unwrap();

        world.kill(at);
        world.restart(at).await;
        tokio::time::sleep(SETTLE_TIME).await;
        let handler = world.process(at).unwrap().raft.peer_handler();
        let handler = handler.upgrade().unwrap();
        handler.receive(id_of(outside), vec![envelope]);
        tokio::time::sleep(SETTLE_TIME).await;

        for node in world.all() {
            assert_eq!(world.read(node, KEY, ALL).await.unwrap().texts(), ["new"]);
        }
    });
}
