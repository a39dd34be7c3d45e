//! Which instances a rollout reaches, and what stops it before it reaches more.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_client::cached::CachedLadder;
use quorate_client::config::RolloutState::{Baking, Completed, RolledBack, Updating};
use quorate_client::config::{Config, LiveEvent};

use super::{TIMEOUT, apply, wait_for_state, wait_for_status};
use crate::harness::{Cluster, wait_until};

/// Instances in this process, which reject the value `bad`.
struct Followers {
    config: Config,
    rejections: Arc<AtomicUsize>,
    _tasks: tokio::task::JoinSet<()>,
}

impl Followers {
    async fn start(cluster: &Cluster, prefix: &str, count: usize) -> Followers {
        let (client, rejections) = (cluster.client(), Arc::new(AtomicUsize::new(0)));
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..count {
            let mut live =
                client.live_config(prefix, None, CachedLadder::default_level()).await.unwrap();
            let rejections = Arc::clone(&rejections);
            tasks.spawn(async move {
                loop {
                    let values = live.current();
                    let is_bad = values.values().any(|value| value == "bad");
                    rejections.fetch_add(is_bad.into(), Ordering::Relaxed);
                    live.report(&values, if is_bad { Err("rejected") } else { Ok(()) });
                    while !matches!(live.next().await, LiveEvent::Changed(_)) {}
                }
            });
        }
        let config = client.config(prefix).unwrap();
        wait_for_status(&config, |status| status.instances.len() == count).await;
        Followers { config, rejections, _tasks: tasks }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn instances_of_nested_and_enclosing_prefixes_are_staged() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "upgrade finish").await;
    apply(&cluster, 0, "{web: {v: old}, db: {v: old}}", "--yes").await;
    cluster.expect(0, "range split .quorate/config/prefix/app/").await;
    let (nested, enclosing) =
        (Followers::start(&cluster, "app/web", 3).await, Followers::start(&cluster, "", 2).await);
    let unaffected = Followers::start(&cluster, "app/db", 1).await;
    let options = "--stages 1,100% --bake 1ms";
    apply(&cluster, 4, "web: {v: bad}", options).await;
    let rejections = [&nested, &enclosing].map(|it| it.rejections.load(Ordering::Relaxed));
    assert_eq!(rejections.iter().sum::<usize>(), 1);
    apply(&cluster, 0, "web: {v: good}", options).await;

    apply(&cluster, 0, "web: {v: next}", "--stages 100% --bake 1h --detach").await;
    let config = cluster.client().config("app").unwrap();
    assert!(wait_for_state(&config, Baking).await.contains("5 instance(s)"));
    cluster.expect(0, "config abort app/web").await;
    assert!(wait_for_state(&config, RolledBack).await.contains("aborted"));
    for followers in [nested, enclosing] {
        wait_for_status(&followers.config, |status| {
            status.instances.values().all(|it| it.rollout == 0)
        })
        .await;
    }
    assert_eq!(unaffected.config.rollout().await.unwrap(), None);
    for outcome in ["completed", "rolled_back", "aborted"] {
        let name = format!("quorate_config_rollouts_total{{outcome=\"{outcome}\"}}");
        wait_until(&name, TIMEOUT, async || cluster.sample(1, &name).await == Some(1)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_that_cannot_commit_stops_at_once_and_is_listed() {
    let cluster = Cluster::start(1).await;
    apply(&cluster, 0, "{v: old, same: 1}", "--yes").await;
    let followers = Followers::start(&cluster, "app", 2).await;
    for (line, words) in [
        ("put app/v hotfix", "app/v"),
        ("delete app/v", "app/v"),
        // Not even the record of the rollout can grow now.
        ("keyspace alter default --quota 100", "QUOTA_EXCEEDED"),
    ] {
        apply(&cluster, 0, "{v: new, added: 1}", "--stages 1,100% --bake 1h --detach --author ann")
            .await;
        wait_for_state(&followers.config, Baking).await;
        cluster.expect(0, line).await;
        let summary = wait_for_state(&followers.config, RolledBack).await;
        assert!(summary.contains("stage 1") && summary.contains(words), "{summary}");
    }
    cluster.expect(0, "keyspace alter default --quota 0").await;
    cluster.expect(0, "config quota set app --max-keys 1").await;
    let refused = apply(&cluster, 4, "added: 1", "--stages 1 --bake 1h").await.text();
    assert!(refused.contains("stage 0") && refused.contains("QUOTA_EXCEEDED"), "{refused}");
    let history = cluster.expect(0, "config history app").await.text();
    assert_eq!(history.matches("rolled back").count(), 4, "{history}");
    let history = cluster.expect(0, "config history app -o json").await.json();
    assert_eq!(history["failed_rollouts"][2]["author"], "ann", "{history}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_outlasts_a_mark_and_a_rotation() {
    let (keys, old, new) =
        (tempfile::NamedTempFile::new().unwrap(), "o".repeat(32), "n".repeat(32));
    std::fs::write(&keys, &old).unwrap();
    let cluster =
        Cluster::start_with(1, &[format!("--secret-keys={}", keys.path().display())]).await;
    cluster.expect(0, "upgrade finish").await;
    apply(&cluster, 0, "{v: old, same: 1, removed: 1}", "--yes").await;
    let (client, config) = (cluster.client(), cluster.client().config("app").unwrap());
    let mut live = client.live_config("app", None, CachedLadder::default_level()).await.unwrap();
    let first = live.current();
    live.report(&first, Ok(()));
    wait_for_status(&config, |status| status.instances.len() == 1).await;
    apply(&cluster, 0, "{v: new, same: 1}", "--prune --stages 1 --bake 1ms --detach").await;
    wait_for_state(&config, Updating).await;
    while !matches!(live.next().await, LiveEvent::Changed(_)) {}

    cluster.expect(0, "config secret mark app/").await;
    std::fs::write(&keys, [new, old].join("\n")).unwrap();
    cluster.expect(0, "config secret rotate").await;
    let staged = live.current();
    live.report(&staged, Ok(()));
    wait_for_state(&config, Completed).await;
    assert_eq!(cluster.expect(0, "get app/v").await.text(), "new");
}
