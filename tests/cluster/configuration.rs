//! `quorate config` from the CLI: atomic bundles of thousands of files, concurrent changes, rollback,
//! and kills at arbitrary times.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_client::config::Config;
use quorate_client::{Client, ScanOptions};
use tempfile::TempDir;

use crate::cli::CommandOutput;
use crate::files::{read_tree, write};
use crate::harness::{Cluster, count_from_env};

/// Number of files in the large-bundle test.
const FILES: usize = 2000;
/// Number of files in the bundle whose apply is killed repeatedly.
const KILL_TEST_FILES: usize = 300;

fn name(number: usize) -> String {
    format!("service-{}/config-{number}.yaml", number % 40)
}

fn yaml_tree(files: usize) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for number in 0..files {
        let text = format!("replicas: {number}\nimage: \"app:{number}\"\nlimits:\n  cpu: 2\n");
        write(dir.path(), name(number), text);
    }
    dir
}

fn counts(output: &CommandOutput) -> (u64, u64, u64) {
    let object = output.json();
    let count = |name: &str| object[name].as_u64().unwrap();
    (count("added"), count("changed"), count("removed"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn large_bundle_applies_atomically_and_round_trips() {
    let cluster = Cluster::start(3).await;
    let tree = yaml_tree(FILES);
    let dir = tree.path().to_str().unwrap();
    let before = read_tree(tree.path());
    let first = cluster
        .expect(0, &["config", "apply", "app", dir, "--output", "json", "-m", "first"])
        .await;
    assert_eq!(counts(&first), (FILES as u64, 0, 0));
    let revision = first.json()["revision"].as_u64().unwrap();
    let mut all = Box::pin(cluster.client().scan_all(ScanOptions::prefix("app/")));
    let mut found = 0;
    while let Some(entry) = all.try_next().await.unwrap() {
        assert_eq!(entry.revision.0, revision, "all keys of a step must share a revision");
        found += 1;
    }
    assert_eq!(found, FILES);

    for number in 0..10 {
        write(tree.path(), name(number * 7), "replicas: 0\n");
    }
    let diff = cluster
        .expect(4, &["config", "diff", "app/", dir, "--exit-code", "--output", "json"])
        .await;
    assert_eq!(diff.lines().len(), 10);
    let second = ["config", "apply", "app/", dir, "--output", "json"];
    assert_eq!(counts(&cluster.expect(0, &second).await), (0, 10, 0));
    // An apply without changes creates no step.
    let again = cluster.expect(0, &second).await.json();
    assert!(again["step"].is_null(), "{again}");

    let rollback = "config rollback app 1 --output json";
    assert_eq!(counts(&cluster.expect(0, rollback).await), (0, 10, 0));
    let out = tempfile::tempdir().unwrap();
    let out = out.path().join("out");
    let export = ["config", "export", "app", out.to_str().unwrap()];
    cluster.expect(0, &export).await;
    assert_eq!(read_tree(&out), before);
    let history = "config history app --output json";
    let history = cluster.expect(0, history).await.lines();
    let kinds: Vec<_> = history.iter().map(|step| step["kind"].as_str().unwrap()).collect();
    assert_eq!(kinds, ["rollback", "apply", "apply"]);
    assert_eq!(history[2]["message"], "first");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_are_not_in_the_bundle_stay_until_they_are_pruned() {
    let cluster = Cluster::start(1).await;
    let folder = tempfile::tempdir().unwrap();
    write(folder.path(), "a", "1");
    write(folder.path(), "b/c", "\u{0}\u{1}");
    let dir = folder.path().to_str().unwrap();
    cluster.expect(0, "put app/by-hand mine").await;
    cluster.expect(0, "put apple another").await;
    cluster.expect(0, &["config", "apply", "app", dir]).await;
    assert_eq!(cluster.expect(0, "get app/by-hand").await.text(), "mine");

    std::fs::remove_file(folder.path().join("a")).unwrap();
    let kept = ["config", "apply", "app", dir, "--output", "json"];
    assert!(cluster.expect(0, &kept).await.json()["step"].is_null());
    let pruned = ["config", "apply", "app", dir, "--prune", "--output", "json"];
    assert_eq!(counts(&cluster.expect(0, &pruned).await), (0, 0, 2));
    cluster.expect(3, "get app/by-hand").await;
    assert_eq!(cluster.expect(0, "get apple").await.text(), "another");

    // Rollback restores manually written keys as well as keys from a bundle.
    cluster.expect(0, "config rollback app").await;
    assert_eq!(cluster.expect(0, "get app/by-hand").await.text(), "mine");
    assert_eq!(cluster.expect(0, "get app/a").await.text(), "1");
    let shown = cluster.expect(0, "config show app --step 2").await;
    assert_eq!(shown.text(), "b/c = \u{0}\u{1}");
    cluster.expect(3, "config rollback app 9").await;
    cluster.expect(3, "config rollback none").await;
    cluster.expect(3, "config history none").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_rejects_stale_plan() {
    let cluster = Cluster::start(1).await;
    let bundle = |value: &'static str| {
        let keys = ["a", "b"].map(|key| (key.into(), value.into()));
        BTreeMap::from(keys)
    };
    let client = cluster.client();
    let config = client.config("app").unwrap();
    let plan = config.plan(bundle("1"), false).await.unwrap();
    client.put("app/a", "0").await.unwrap();
    let conflict = config.apply(&plan, "me", "").await.unwrap_err();
    assert!(conflict.to_string().contains("app/a"), "{conflict}");
    assert!(client.get("app/b").await.unwrap().entry.is_none());

    // Of two plans based on the same state, the second is rejected even if it touches other keys.
    let one = config.plan(bundle("1"), false).await.unwrap();
    let other = BTreeMap::from([("z".into(), "1".into())]);
    let two = config.plan(other, false).await.unwrap();
    config.apply(&one, "me", "").await.unwrap();
    let conflict = config.apply(&two, "me", "").await.unwrap_err();
    assert!(conflict.to_string().contains("step 1 by me"), "{conflict}");

    // A concurrent write to a key that the plan leaves unchanged would make the state differ from the bundle.
    let keys = BTreeMap::from([("a".into(), "1".into()), ("b".into(), "2".into())]);
    let plan = config.plan(keys, false).await.unwrap();
    client.put("app/a", "other").await.unwrap();
    config.apply(&plan, "me", "").await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_flatten_to_keys_and_invalid_bundles_change_nothing() {
    let cluster = Cluster::start(1).await;
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "app.yaml", "db:\n  host: h\n  port: 5432\ntags: [a, b]\n");
    let yaml = dir.path().join("app.yaml");
    cluster.expect(0, &["config", "apply", "app", yaml.to_str().unwrap()]).await;
    assert_eq!(cluster.expect(0, "get app/db/port").await.text(), "5432");
    let json = dir.path().join("out.json");
    let export = ["config", "export", "app", json.to_str().unwrap()];
    cluster.expect(0, &export).await;
    let document: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&json).unwrap()).unwrap();
    let expected = serde_json::json!({"db": {"host": "h", "port": 5432}, "tags": ["a", "b"]});
    assert_eq!(document, expected);

    for (name, text, code, expected) in [
        ("bad.yaml", "a: 1\nb: [1\n", 2, "line "),
        ("twice.json", "{\"a/b\": 1, \"a\": {\"b\": 2}}", 2, "a/b"),
        ("empty.toml", "", 2, "empty"),
        ("own.json", "{\".quorate\": {\"x\": 1}}", 2, ".quorate/"),
    ] {
        write(dir.path(), name, text);
        let path = dir.path().join(name);
        let output = cluster.expect(code, &["config", "apply", "", path.to_str().unwrap()]).await;
        assert!(output.stderr.contains(expected), "{name}: {output:?}");
    }
    let one = tempfile::tempdir().unwrap();
    write(one.path(), "fits", "x");
    write(one.path(), "large", "x".repeat((1 << 20) + 1));
    let one = one.path().to_str().unwrap();
    cluster.expect_stderr(2, &["config", "apply", "app", one], "app/large: ").await;
    let spread = "keyspace create spread --partitioning hash(4) --replication 1";
    cluster.expect(0, spread).await;
    cluster
        .expect_stderr(
            2,
            &["config", "apply", "app", yaml.to_str().unwrap(), "--keyspace", "spread"],
            "hash(4)",
        )
        .await;
    let scan = "scan --keyspace spread --keys-only";
    assert_eq!(cluster.expect(0, scan).await.text(), "", "something was stored");
    let large = tempfile::tempdir().unwrap();
    for number in 0..24 {
        write(large.path(), number.to_string(), "x".repeat(1 << 20));
    }
    cluster
        .expect_stderr(2, &["config", "apply", "app", large.path().to_str().unwrap()], "limit")
        .await;
    let steps = "config history app --output json";
    assert_eq!(cluster.expect(0, steps).await.lines().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn document_export_preserves_formatting() {
    let cluster = Cluster::start(1).await;
    let dir = tempfile::tempdir().unwrap();
    let text = "# ours\nzip: 01234\nland: NO\nport: \"5\"\nbig: 100000000000000000001\n\
                notes:\n  team.example/owner: ann\n  secret: !secret db\n";
    write(dir.path(), "a.yaml", text);
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let apply = ["config", "apply", "app", &path("a.yaml")];
    cluster.expect(0, &apply).await;
    for (key, value) in [
        ("app/zip", "01234"),
        ("app/land", "NO"),
        ("app/notes/team.example/owner", "ann"),
        ("app/notes/secret", "!secret db"),
    ] {
        assert_eq!(cluster.expect(0, &["get", key]).await.text(), value);
    }
    let diff = ["config", "diff", "app", &path("a.yaml"), "--exit-code"];
    cluster.expect(0, &diff).await;
    let export = async |name: &str| {
        let export = ["config", "export", "app", &path(name)];
        cluster.expect(0, &export).await;
        std::fs::read_to_string(path(name)).unwrap()
    };
    assert_eq!(export("b.yaml").await, text);
    cluster.expect(0, "put app/notes/new 1").await;
    let changed = export("c.yaml").await;
    assert!(changed.contains("  team.example/owner: ann\n"), "{changed}");
    assert!(changed.contains("port: \"5\"\n"), "{changed}");
    assert!(changed.contains("  new: 1\n"), "{changed}");

    // A rollback also restores the source document of the target step.
    write(dir.path(), "d.json", "{\"zip\": \"9\"}");
    let other = ["config", "apply", "app", &path("d.json"), "--prune"];
    cluster.expect(0, &other).await;
    assert_eq!(export("e.json").await, "{\"zip\": \"9\"}");
    let rollback = "config rollback app 1 --prune";
    cluster.expect(0, rollback).await;
    assert_eq!(export("f.yaml").await, text);
}

/// Counts the keys under `app/` by value.
async fn generations(cluster: &Cluster) -> BTreeMap<String, usize> {
    let client = cluster.client();
    let mut all = Box::pin(client.scan_all(ScanOptions::prefix("app/")));
    let mut found = BTreeMap::new();
    while let Some(entry) = all.try_next().await.unwrap() {
        let value = String::from_utf8(entry.value.to_vec()).unwrap();
        *found.entry(value).or_default() += 1;
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_is_atomic_under_one_kill_of_each_kind() {
    // Which of these applies take effect depends on the machine's load.
    kill_applies([1, 2, 16]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn killed_apply_is_atomic() {
    let (applied, not_applied) = kill_applies(1..=count_from_env("QUORATE_CONFIG_KILLS", 25)).await;
    assert!(
        applied > 0 && not_applied > 0,
        "expected both outcomes: {applied} applied, {not_applied} not applied"
    );
}

/// Interrupts one apply per round, and checks that it changed all keys or none. A round's number selects the
/// moment; multiples of 8 kill the leader, and the others the command. Returns how many applies took effect, and
/// how many did not.
async fn kill_applies(rounds: impl IntoIterator<Item = usize>) -> (usize, usize) {
    let mut cluster = Cluster::start(3).await;
    let dir = tempfile::tempdir().unwrap();
    let fill = |generation: usize| {
        for number in 0..KILL_TEST_FILES {
            write(dir.path(), number.to_string(), generation.to_string());
        }
    };
    let dir = dir.path().to_str().unwrap();
    fill(0);
    let apply = ["config", "apply", "app", dir];
    let started = std::time::Instant::now();
    cluster.expect(0, &apply).await;
    let apply_duration = started.elapsed();
    let (mut applied, mut not_applied) = (0, 0);
    for round in rounds {
        fill(round);
        let mut command = cluster.command(&["config", "apply", "app", dir]);
        command.stdout(std::process::Stdio::null());
        let mut child = command.spawn().unwrap();
        // Spread the kills over the whole duration of an apply, including its last moments.
        let share = u32::try_from(round * 7 % 20).unwrap();
        tokio::time::sleep(apply_duration * share / 16).await;
        if round % 8 == 0 {
            let leader = cluster.kill_leader().await;
            child.wait().await.unwrap();
            cluster.restart(&[leader]).await;
        } else {
            child.kill().await.unwrap();
        }
        let found = generations(&cluster).await;
        assert_eq!(found.len(), 1, "round {round}: partially applied step: {found:?}");
        assert_eq!(found.values().sum::<usize>(), KILL_TEST_FILES);
        if found.contains_key(&round.to_string()) { applied += 1 } else { not_applied += 1 }
    }
    // The next apply succeeds whatever state the kills left behind.
    fill(usize::MAX);
    tokio::time::timeout(Duration::from_secs(60), cluster.expect(0, &apply)).await.unwrap();
    let last = BTreeMap::from([(usize::MAX.to_string(), KILL_TEST_FILES)]);
    assert_eq!(generations(&cluster).await, last);
    (applied, not_applied)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn layers_merge_and_explain_value_origin() {
    let cluster = Cluster::start(1).await;
    for (key, value) in [
        ("app/base/db", "local"),
        ("app/base/log", "info"),
        ("app/env/prod/db", "prod"),
        ("app/host/web-1/log", "debug"),
    ] {
        cluster.expect(0, &["put", key, value]).await;
    }
    let show = ["config", "show", "app", "--layers", "base,env/prod,host/web-1"];
    let plain = cluster.expect(0, &show).await;
    assert_eq!(plain.text(), "db = prod\nlog = debug");
    let explain = [&show[..], &["--explain", "--output", "json"]].concat();
    let lines = cluster.expect(0, &explain).await.lines();
    assert_eq!(lines[0]["layer"], "env/prod");
    assert_eq!(lines[0]["hidden"][0]["value"], "local");
    assert_eq!(lines[1]["layer"], "host/web-1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn siblings_are_three_way_merged_in_the_format_of_their_key() {
    let cluster = Cluster::start(1).await;
    let json = [
        r#"{"host":"h","port":1,"tags":["a"]}"#,
        r#"{"host":"new","port":1,"tags":["a"]}"#,
        r#"{"host":"h","port":2,"tags":["a"]}"#,
        r#"{"host":"new","port":2,"tags":["a"]}"#,
    ];
    assert_eq!(merge_concurrent_writes(&cluster, "app.json", json).await, json[3]);
    let yaml = [
        "host: h\nport: 1\n",
        "host: new\nport: 1\n",
        "host: h # ours\nport: 2\n",
        "host: new\nport: 2",
    ];
    assert_eq!(merge_concurrent_writes(&cluster, "app.yaml", yaml).await, yaml[3]);
    let toml = [
        "port = 1\nhost = 'h'\n",
        "port = 1\nhost = 'new'\n",
        "port = 2\nhost = 'h'\n",
        "host = \"new\"\nport = 2",
    ];
    assert_eq!(merge_concurrent_writes(&cluster, "app.toml", toml).await, toml[3]);
}

/// Returns the merge of two concurrent writes that are both based on the first value.
async fn merge_concurrent_writes(cluster: &Cluster, key: &str, values: [&str; 4]) -> String {
    let eventual = ["--level", "eventual:one"];
    let first = cluster.expect(0, &["put", key, values[0]]).await.text();
    let seen = cluster.dir().join(format!("{key}.seen"));
    let other = cluster.dir().join(format!("{key}.other"));
    let context = ["--context-file", seen.to_str().unwrap()];
    let get = [&["get", key][..], &eventual, &context].concat();
    cluster.expect(0, &get).await;
    std::fs::copy(&seen, &other).unwrap();
    for (value, context) in [(values[1], &seen), (values[2], &other)] {
        let context = ["--context-file", context.to_str().unwrap()];
        let put = [&["put", key, value][..], &eventual, &context].concat();
        cluster.expect(0, &put).await;
    }
    let merge = ["resolve", key, "--merge", "--base", &first];
    cluster.expect(0, &[&merge[..], &eventual].concat()).await;
    let get = [&["get", key][..], &eventual].concat();
    cluster.expect(0, &get).await.text()
}

/// Returns, for each content entry retained for a prefix, the step that stored it.
async fn stored_content_steps(client: &Client, prefix: &str) -> Vec<u64> {
    let dir = format!(".quorate/config/prefix/{prefix}/content/");
    let entries = client.scan_all(ScanOptions::prefix(dir.clone()));
    let entries: Vec<_> = entries.try_collect().await.unwrap();
    let step = |key: &[u8]| {
        let rest = std::str::from_utf8(key).unwrap().strip_prefix(&dir)?;
        rest.split('/').next()?.parse().ok()
    };
    entries.iter().filter_map(|one| step(&one.key)).collect()
}

async fn values(config: &Config) -> BTreeMap<Bytes, Bytes> {
    let state = config.read().await.unwrap();
    let values = state.values();
    values.map(|(key, value)| (key.clone(), value.clone())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_limit_prunes_steps_and_their_values() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let config = client.config("app").unwrap().keep_history(3);
    let bundle = |changing: &str, back: &str| {
        let keys = [("same", "s"), ("changing", changing), ("back", back)];
        let keys = keys.map(|(key, value)| (key.into(), value.to_owned().into()));
        BTreeMap::from(keys)
    };
    let step = async |config: &Config, bundle| {
        let plan = config.plan(bundle, false).await.unwrap();
        config.apply(&plan, "me", "").await.unwrap().step.number
    };
    let numbers = async |config: &Config| -> Vec<u64> {
        let steps = config.steps(0).await.unwrap();
        steps.iter().map(|step| step.number).collect()
    };
    // The value that returns in step 4 was replaced in step 2, so it is stored again.
    for (changing, back) in [("1", "x"), ("2", "y"), ("3", "y"), ("4", "x"), ("5", "x")] {
        step(&config, bundle(changing, back)).await;
    }
    assert_eq!(numbers(&config).await, [5, 4, 3]);
    let at_step_3 = config.at_step(3).await.unwrap();
    assert_eq!(at_step_3, bundle("3", "y"));
    let error = config.at_step(2).await.unwrap_err();
    assert!(error.to_string().contains("it is no longer retained"), "{error}");
    // Step 1 stored `same`. Step 2 stored `changing` and `back`, which step 3 replaced. Steps 3 to 5 each
    // stored their new values, key list and change list.
    let mut kept = stored_content_steps(&client, "app").await;
    kept.retain(|step| *step < 3);
    assert_eq!(kept, [1, 2, 2]);
    let plan = config.plan_back(Some(3), false).await.unwrap();
    config.roll_back(&plan, Some(3), "me", "").await.unwrap();
    assert_eq!(numbers(&config).await, [6, 5, 4]);
    assert_eq!(values(&config).await, bundle("3", "y"));

    // The CLI keeps 1,000 steps by default. Lowering the limit later drops many steps at once.
    let dir = tempfile::tempdir().unwrap();
    for number in 0..4 {
        write(dir.path(), "changing", format!("now {number}"));
        let path = dir.path().to_str().unwrap();
        cluster.expect(0, &["config", "apply", "app", path]).await;
    }
    assert_eq!(numbers(&config).await.len(), 7);
    write(dir.path(), "changing", "at last");
    let path = dir.path().to_str().unwrap();
    let keep_two = ["config", "apply", "app", path, "--keep-history", "2"];
    cluster.expect(0, &keep_two).await;
    assert_eq!(numbers(&config).await, [11, 10]);
    let one = ["config", "apply", "app", path, "--keep-history", "1"];
    cluster.expect(2, &one).await;
    let back = cluster.expect(0, "config rollback app").await;
    assert!(back.text().contains("step 12"), "{back:?}");
    let expected = bundle("now 3", "y");
    assert_eq!(values(&config).await, expected);
}
