//! Followers whose apply task waits for a flush must keep acknowledging entries.

use std::time::Duration;

use quorate_raft::testing::pause_apply;

use crate::simulation::clients::{deadline_in, put};
use crate::simulation::world::{Settings, SharedWorld, run_all};

const PAUSE: Duration = Duration::from_secs(30);
/// More commits than openraft queues for the apply task by default.
const PUTS: usize = 1_500;

async fn write_while_followers_wait(world: SharedWorld) {
    let leader = world.await_leader().await;
    let (group, key) = world.group_of(leader, "default", b"key").unwrap();
    for follower in world.all().filter(|node| *node != leader) {
        let replica = world.group(follower).unwrap();
        tokio::spawn(async move { pause_apply(&replica, PAUSE).await });
    }
    for number in 0..PUTS {
        let deadline = deadline_in(Duration::from_secs(1));
        let proposed = group.propose(put(key.clone(), "value".into()), deadline);
        assert_eq!(proposed.await.map(drop), Ok(()), "put {number}");
        world.count_completed();
    }
    let lag = group.applied().index - world.group((leader + 1) % 3).unwrap().applied().index;
    assert!(lag > 1_400, "the pause ended too early: {lag}");
    tokio::time::sleep(PAUSE).await;
}

#[test]
fn writes_commit_while_both_followers_wait_for_a_flush() {
    let settings = Settings {
        memory_bytes: 16 << 20,
        ..Settings::default()
    };
    let name = "writes_commit_while_both_followers_wait_for_a_flush";
    run_all(name, 1, &settings, write_while_followers_wait);
}
