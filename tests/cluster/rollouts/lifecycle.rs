//! The ways in which a rollout starts and ends on a healthy cluster.

use quorate_client::ScanOptions;
use quorate_client::cached::CachedLadder;
use quorate_client::config::LiveEvent;
use quorate_client::config::RolloutState::{Baking, RolledBack};
use serde_json::json;

use super::{Fleet, TIMEOUT, apply, wait_for_state, wait_for_status};
use crate::harness::{Cluster, wait_until};
use crate::permissions::start_secure;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_version_is_rolled_back_and_good_version_is_applied() {
    let cluster = Cluster::start(1).await;
    let refused = apply(&cluster, 2, "version: new", "--stages 1").await;
    assert!(refused.stderr.contains("no instance"), "{refused:?}");
    let fleet = Fleet::start(&cluster, 3).await;
    for stages in ["0", "101%", "50%,10%", "100%,1", "1,,2"] {
        apply(&cluster, 2, "version: new", &format!("--stages {stages}")).await;
    }
    fleet.crash_bad_version();
    let failed = apply(&cluster, 4, "version: bad", "--stages 1,100% --bake 1h").await;
    assert!(failed.text().contains("exited with code 3"), "{failed:?}");
    fleet.wait_for_starts("old bad old", 1).await;

    let document = "# comment\nversion: good\nsame: 1\n";
    apply(&cluster, 0, document, "--stages 1,100% --bake 100ms --prune").await;
    fleet.wait_for_step(2, 3).await;
    fleet.wait_for_starts("old good", 2).await;
    fleet.wait_for_starts("old bad old good", 1).await;
    let exported = cluster.dir().join("exported.yaml");
    cluster.expect(0, &["config", "export", "app", exported.to_str().unwrap()]).await;
    assert_eq!(std::fs::read_to_string(exported).unwrap(), document);
    let client = cluster.client();
    wait_until("the staged keys to be deleted", TIMEOUT, async || {
        let staged = client.scan(ScanOptions::prefix(".quorate/config/prefix/app/staged/")).await;
        staged.is_ok_and(|page| page.entries.is_empty())
    })
    .await;

    client.put("app/extra", "1").await.unwrap();
    client.delete("app/same").await.unwrap();
    client.put("app/version", "manual").await.unwrap();
    let drift = [("extra", "added"), ("same", "removed"), ("version", "changed")];
    let drift = drift.map(|(key, change)| json!({"key": key, "change": change}));
    assert_eq!(cluster.expect(0, "config status app -o json").await.json()["drift"], json!(drift));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn staged_values_are_validated_hidden_and_withdrawn() {
    let cluster = Cluster::start(1).await;
    let fleet = Fleet::start(&cluster, 1).await;
    let schema = "config schema set app/ports -";
    assert_eq!(cluster.run_with_stdin(schema, br#"{"type":"integer"}"#).await.code, 0);
    let refused = apply(&cluster, 2, "ports: {web: x}", "--stages 1").await;
    assert!(refused.stderr.contains("app/ports/web"), "{refused:?}");

    apply(&cluster, 0, "version: new", "--stages 1 --bake 1h --detach").await;
    fleet.wait_for_starts("old new", 1).await;
    assert_eq!(cluster.expect(0, "get app/version").await.text(), "old");
    apply(&cluster, 4, "version: other", "--yes").await;
    cluster.expect(4, "config rollback app").await;
    cluster.expect(0, "config abort app").await;
    cluster.expect(3, "config abort app").await;
    fleet.wait_for_starts("old new old", 1).await;

    // A client that knows nothing of rollouts applies a step.
    apply(&cluster, 0, "version: new", "--stages 1 --bake 1h --detach").await;
    wait_for_state(&fleet.config, Baking).await;
    let plan = fleet.config.plan([("same".into(), "2".into())].into(), false).await.unwrap();
    fleet.config.apply(&plan, "", "").await.unwrap();
    assert!(wait_for_state(&fleet.config, RolledBack).await.contains("another step"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn writes_during_a_rollout_prevent_its_commit() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let config = client.config("app").unwrap();
    let mut live = client.live_config("app", None, CachedLadder::default_level()).await.unwrap();
    let first = live.current();
    live.report(&first, Ok(()));
    wait_for_status(&config, |status| status.instances.contains_key(live.name())).await;
    for key in [".quorate/config/prefix/app/staged/1/put/version", "app/version"] {
        apply(&cluster, 0, "version: new", "--stages 1 --bake 100ms --detach").await;
        let follow = async {
            loop {
                let LiveEvent::Changed(values) = live.next().await else {
                    continue;
                };
                if values.values().any(|value| value == "new") {
                    client.put(key, "manual").await.unwrap();
                }
                live.report(&values, Ok(()));
            }
        };
        tokio::select! {
            summary = wait_for_state(&config, RolledBack) => assert!(summary.contains("changed since"), "{summary}"),
            () = follow => {}
        }
    }
    live.close().await;
    wait_for_status(&config, |status| status.instances.is_empty() && status.step == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn rollout_commits_with_the_permissions_of_its_author() {
    let mut dev = start_secure().await;
    let dir = dev.dir.clone();
    let admin = async |line: &str| dev.expect(0, line).await.text();
    for line in [
        "role add app",
        "role grant app --prefix app/ read",
        "role grant app --prefix .quorate/config/prefix/app/instance/ write",
        "user add web --role app",
        "role add deploy",
        "role grant deploy --prefix app/ read,write",
        "user add bob --role deploy",
    ] {
        admin(line).await;
    }
    let (web, bob) = (admin("token create web").await, admin("token create bob").await);
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    write("t.j2", "{{ get('app/version', 'none') }}");
    let mut render = dev.with_token(&web).command("render t.j2 out --prefix app/ --on-change");
    render
        .arg("while grep -q slow out && [ ! -e continue ]; do sleep 0.1; done; ! grep -q bad out");
    let _render = render.spawn().unwrap();
    let wait_for = async |text: &str| {
        wait_until(text, TIMEOUT, async || admin("config status app").await.contains(text)).await
    };
    wait_for("healthy").await;
    let apply = format!(
        "config apply app {}/a.yaml --stages 1 --bake 100ms --detach",
        dir.path().display()
    );
    for (version, expected) in [
        ("good", "completed as step 1"),
        ("bad", "rolled back in stage 1 of 1: instance"),
        ("slow", "updating"),
    ] {
        write("a.yaml", &format!("version: {version}"));
        dev.with_token(&bob).expect(0, &apply).await;
        wait_for(expected).await;
    }
    assert!(admin("config history app").await.contains("bob"));
    admin("role revoke deploy --prefix app/ write").await;
    wait_for("PERMISSION_DENIED").await;
    write("continue", "");
    assert_eq!(admin("get app/version").await, "good");
    dev.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn two_way_link_prevents_rollouts() {
    let cluster = Cluster::start(1).await;
    let other = cluster.start_another(1).await;
    let fleet = Fleet::start(&cluster, 1).await;
    cluster.expect(0, &["link", "create", "other", &other.endpoints()[0]]).await;
    let refused = apply(&cluster, 4, "version: new", "--stages 1").await;
    assert!(refused.text().contains("two-way link"), "{refused:?}");
    assert_eq!(fleet.count("old"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn staged_secrets_reach_instances_but_no_file_of_a_node() {
    const SECRET: &str = "correct-horse-battery";
    let keys = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&keys, format!("{}=\n", "A".repeat(43))).unwrap();
    let cluster =
        Cluster::start_with(1, &[format!("--secret-keys={}", keys.path().display())]).await;
    cluster.expect(0, "config secret mark app/version").await;
    let fleet = Fleet::start(&cluster, 1).await;
    let applied =
        apply(&cluster, 0, &format!("version: {SECRET}"), "--stages 1 --bake 100ms").await;
    assert!(!applied.text().contains(SECRET), "{applied:?}");
    fleet.wait_for_starts(&format!("old {SECRET}"), 1).await;
    let mut grep = tokio::process::Command::new("grep");
    let found = grep.args(["-rl", SECRET, "."]).current_dir(cluster.dir()).output().await.unwrap();
    let mut files: Vec<_> = std::str::from_utf8(&found.stdout).unwrap().lines().collect();
    files.sort_unstable();
    assert_eq!(files, ["./app.yaml", "./starts-0"]);
}
