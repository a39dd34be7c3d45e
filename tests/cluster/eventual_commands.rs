//! The eventual store from the CLI: dots, contexts, siblings and their resolution, counters, sets, maps,
//! and availability when most nodes are down.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Cluster, wait_until};

/// Timeout for failure detection and write propagation, allowing for a busy machine.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn siblings_are_shown_and_resolved() {
    let cluster = Cluster::start(3).await;
    create_keyspace(&cluster, "docs", "siblings").await;
    contexts(&cluster).await;
    resolutions(&cluster).await;
    editors(&cluster).await;
    transfers(&cluster).await;
    loads(&cluster).await;
}

async fn create_keyspace(cluster: &Cluster, name: &str, conflict: &str) {
    let create = format!("keyspace create {name} --mode eventual --conflict {conflict}");
    cluster.expect(0, &create).await;
}

/// Creates siblings with two puts, the second with an empty context.
async fn conflict(cluster: &Cluster, key: &str, values: [&str; 2]) -> [String; 2] {
    let docs = cluster.keyspace("docs");
    let empty = cluster.dir().join("empty");
    std::fs::write(&empty, b"").unwrap();
    let first = docs.expect(0, &["put", key, values[0]]).await.text();
    let empty = empty.to_str().unwrap();
    let second = docs.expect(0, &["put", key, values[1], "--context-file", empty]).await;
    let seen = std::fs::read(cluster.dir().join("empty")).unwrap();
    assert!(!seen.is_empty(), "the new context is written back");
    [first, second.text()]
}

async fn contexts(cluster: &Cluster) {
    let docs = cluster.keyspace("docs");
    let put = docs.expect(0, "put title A -o json").await;
    let put = put.json();
    assert_eq!(put["key"], "title");
    assert!(put["dot"].is_string() && put["revision"].is_null(), "{put}");

    let seen = cluster.dir().join("seen");
    let seen = seen.to_str().unwrap();
    docs.expect(0, &["get", "title", "--context-file", seen]).await;
    docs.expect(0, "put title B").await;
    // This context covers A, which is already replaced, but not B.
    docs.expect(0, &["put", "title", "C", "--context-file", seen]).await;
    let got = docs.expect(0, "get title -o json").await.json();
    assert_eq!(values(&got), ["B", "C"], "{got}");
    assert!(got["context"].is_string(), "{got}");

    // The context saved by that put covers only C. The context from a get covers both.
    docs.expect(0, &["get", "title", "--context-file", seen]).await;
    docs.expect(0, &["put", "title", "D", "--context-file", seen]).await;
    assert_eq!(docs.expect(0, "get title").await.stdout, b"D\n");

    docs.expect_stderr(2, &["put", "other", "v", "--context-file", seen], "context").await;
    docs.expect(3, "get other").await;
}

/// Returns all values of a key, sorted.
fn values(got: &Value) -> Vec<String> {
    let siblings = got["siblings"].as_array().unwrap();
    let all = std::iter::once(got).chain(siblings);
    let mut values: Vec<_> = all.map(|one| one["value"].as_str().unwrap().to_owned()).collect();
    values.sort();
    values
}

async fn resolutions(cluster: &Cluster) {
    let docs = cluster.keyspace("docs");
    let dots = conflict(cluster, "k", ["one", "two"]).await;
    let shown = docs.expect(0, "get k").await.text();
    for dot in &dots {
        assert!(shown.contains(&format!(", dot {dot}\n")), "{shown}");
    }
    let listed = docs.expect(0, "resolve k").await;
    assert_eq!(listed.text(), shown);
    assert!(listed.stderr.contains("--pick"), "{listed:?}");
    docs.expect(2, "resolve k --pick 3").await;

    docs.expect(0, &["resolve", "k", "--pick", &dots[1]]).await;
    assert_eq!(docs.expect(0, "get k").await.text(), "two");
    let again = docs.expect(0, "resolve k --pick 1").await;
    assert!(again.text().contains("nothing to resolve"), "{again:?}");

    conflict(cluster, "k", ["one", "two"]).await;
    docs.expect(0, "resolve k --value both").await;
    assert_eq!(docs.expect(0, "get k").await.text(), "both");

    conflict(cluster, "k", ["one", "two"]).await;
    let resolved = docs.expect(0, "resolve k --delete -o json").await;
    assert_eq!(resolved.json()["resolved"], true, "{resolved:?}");
    docs.expect(3, "get k").await;
    docs.expect(3, "resolve k").await;

    docs.expect(0, "put k v").await;
    let deleted = docs.expect(0, "delete k -o json").await.json();
    assert_eq!(deleted["deleted"], 1, "{deleted}");
    assert!(deleted["dot"].is_string(), "{deleted}");
}

async fn editors(cluster: &Cluster) {
    let docs = cluster.keyspace("docs");
    conflict(cluster, "k", ["one", "two"]).await;
    let edit = async |editor: &str| {
        let docs = docs.env("VISUAL", editor).env("TMPDIR", cluster.dir());
        docs.run("resolve k --edit").await
    };
    for editor in ["true", "false"] {
        let refused = edit(editor).await;
        assert_eq!(refused.code, 1, "{editor}: {refused:?}");
        assert!(refused.stderr.contains("nothing was written"), "{refused:?}");
    }
    let merged = edit("sed -i '/^[<=>]/d'").await;
    assert_eq!(merged.code, 0, "{merged:?}");
    assert_eq!(docs.expect(0, "get k").await.text(), "one\ntwo");

    // The key is deleted while the editor is open.
    cluster.expect(0, "put edited one").await;
    let empty = cluster.dir().join("empty-context");
    std::fs::write(&empty, "").unwrap();
    cluster.expect(0, &["put", "edited", "two", "--context-file", empty.to_str().unwrap()]).await;
    let (program, endpoint) = (env!("CARGO_BIN_EXE_quorate"), cluster.endpoints().join(","));
    let editor =
        format!("'{program}' delete edited --endpoints {endpoint} >/dev/null && echo merged >");
    let editing = cluster.keyspace("default");
    let editing = editing.env("VISUAL", &editor).env("TMPDIR", cluster.dir());
    assert_eq!(editing.expect(4, "resolve edited --edit").await.text().trim(), "merged");
    cluster.expect(3, "get edited").await;

    let drafts = std::fs::read_dir(cluster.dir()).unwrap();
    let drafts = drafts.filter(|entry| {
        let name = entry.as_ref().unwrap().file_name();
        name.to_string_lossy().starts_with("quorate-resolve")
    });
    assert_eq!(drafts.count(), 0, "no draft is left behind");
}

async fn transfers(cluster: &Cluster) {
    let docs = cluster.keyspace("docs");
    let tree = cluster.dir().join("tree");
    std::fs::create_dir(&tree).unwrap();
    for number in 0..50 {
        std::fs::write(tree.join(format!("f{number}")), number.to_string()).unwrap();
    }
    let path = tree.to_str().unwrap();
    let import = ["import", path, "--prefix", "t/", "-o", "json"];
    let first = docs.expect(0, &import).await.json();
    assert_eq!((&first["written"], &first["failed"]), (&json!(50), &json!(0)));
    let second = docs.expect(0, &import).await.json();
    assert_eq!((&second["written"], &second["unchanged"]), (&json!(0), &json!(50)));
    let out = cluster.dir().join("out");
    docs.expect(0, &["export", "t/", "--to", out.to_str().unwrap()]).await;
    assert_eq!(std::fs::read_dir(&out).unwrap().count(), 50);
    assert_eq!(std::fs::read(out.join("f7")).unwrap(), b"7");
}

/// Runs the load generator at eventual levels, with unary calls and with streams.
async fn loads(cluster: &Cluster) {
    let docs = cluster.keyspace("docs");
    let sizes = ["bench", "--keys", "20", "--duration", "200ms", "--warmup", "0s"];
    for workload in ["put", "get", "mixed:0.5"] {
        for (level, depth) in [("eventual:one", "1"), ("eventual:quorum", "8")] {
            let load = ["--workload", workload, "--level", level, "--depth", depth];
            let arguments = [&sizes[..], &load, &["-o", "json"]].concat();
            let report = docs.expect(0, &arguments).await.json();
            assert!(report["ops"].as_u64().unwrap() > 0, "{report}");
            assert_eq!((&report["errors"], &report["level"]), (&json!(0), &json!(level)));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counters_sets_and_maps_have_their_commands() {
    let cluster = Cluster::start(3).await;
    for policy in ["counter", "set", "map"] {
        create_keyspace(&cluster, policy, policy).await;
    }
    counters(&cluster).await;
    sets(&cluster).await;
    maps(&cluster).await;
    for policy in ["counter", "set", "map"] {
        let typed = cluster.keyspace(policy);
        let refused = typed.expect(2, "put k v").await;
        assert!(refused.stderr.contains(policy), "{refused:?}");
        assert!(refused.stderr.contains("quorate incr"), "{refused:?}");
        let to = cluster.dir().join("typed");
        let export = ["export", "--to", to.to_str().unwrap()];
        typed.expect_stderr(2, &export, policy).await;
        assert!(!to.exists());
        if policy == "counter" {
            typed.expect(0, "incr left 3").await;
        }
        check_export_round_trip(&cluster, policy).await;
    }
    cluster.expect_stderr(2, "incr k --level eventual:one", "siblings").await;
}

/// Exports a keyspace as JSON lines, imports it into another with the same policy, and compares them.
async fn check_export_round_trip(cluster: &Cluster, policy: &str) {
    let lines = cluster.dir().join(format!("{policy}.jsonl"));
    let lines = lines.to_str().unwrap();
    cluster.keyspace(policy).expect(0, &["export", "--to", lines]).await;
    let copy = format!("{policy}-copy");
    create_keyspace(cluster, &copy, policy).await;
    let target = cluster.keyspace(&copy);
    let import = ["import", lines, "-o", "json"];
    let first = target.expect(0, &import).await.json();
    assert!(first["written"].as_u64() > Some(0), "{first}");
    let second = target.expect(0, &import).await.json();
    assert_eq!(second["written"], 0, "{second}");
    let again = cluster.dir().join(format!("{copy}.jsonl"));
    let again = again.to_str().unwrap();
    target.expect(0, &["export", "--to", again]).await;
    let read = |path: &str| std::fs::read_to_string(path).unwrap();
    assert_eq!(read(lines), read(again));
}

async fn counters(cluster: &Cluster) {
    let typed = cluster.keyspace("counter");
    assert_eq!(typed.expect(0, "incr n").await.text(), "1");
    assert_eq!(typed.expect(0, "incr n 41").await.text(), "42");
    let down = typed.expect(0, "incr n -50 -o json").await.json();
    assert_eq!((&down["key"], &down["counter"]), (&json!("n"), &json!(-8)));
    assert!(down["dot"].is_string(), "{down}");
    assert_eq!(typed.expect(0, "get n").await.stdout, b"-8\n");
    assert_eq!(typed.expect(0, "get n --raw").await.stdout, b"-8");
    let got = typed.expect(0, "get n -o json").await.json();
    assert_eq!(got["counter"], -8, "{got}");
    let max = i64::MAX.to_string();
    typed.expect(0, &["incr", "n", &max]).await;
    typed.expect(1, "incr n 9").await;
    typed.expect(0, "delete n").await;
    typed.expect(3, "get n").await;
}

async fn sets(cluster: &Cluster) {
    let typed = cluster.keyspace("set");
    typed.expect(0, "set-add s red green blue").await;
    assert_eq!(typed.expect(0, "get s").await.text(), "blue\ngreen\nred");
    let removed = typed.expect(0, "set-remove s red absent -o json").await;
    assert_eq!(removed.json()["set"], json!(["blue", "green"]));
    // A removal with an empty context removes nothing.
    let empty = cluster.dir().join("nothing-seen");
    std::fs::write(&empty, b"").unwrap();
    let context = empty.to_str().unwrap();
    typed.expect(0, &["set-remove", "s", "blue", "--context-file", context]).await;
    let got = typed.expect(0, "get s -o json").await.json();
    assert_eq!(got["set"], json!(["blue", "green"]), "{got}");
}

async fn maps(cluster: &Cluster) {
    let typed = cluster.keyspace("map");
    typed.expect(0, "map-put ada name Ada").await;
    typed.expect(0, "map-put ada email ada@example.org").await;
    let text = typed.expect(0, "get ada").await.text();
    assert_eq!(text, "email: ada@example.org\nname: Ada");
    typed.expect(0, "map-remove ada email").await;
    let got = typed.expect(0, "get ada -o json").await.json();
    assert_eq!(got["map"], json!({"name": {"value": "Ada"}}), "{got}");
    let resolved = typed.expect(0, "resolve ada").await.text();
    assert!(resolved.contains("merge automatically"), "{resolved}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_of_three_serves_eventual_levels() {
    let mut cluster = Cluster::start(3).await;
    cluster.expect(0, "put k committed").await;
    cluster.node(2).kill();
    cluster.node(3).signal("STOP");
    let level = ["--level", "eventual:one"];
    wait_until("an eventual put", PROPAGATION_TIMEOUT, async || {
        let put = cluster.run(&[&["put", "k", "v"][..], &level].concat()).await;
        put.code == 0
    })
    .await;
    for number in 0..20 {
        let key = format!("n/{number}");
        cluster.expect(0, &[&["put", &key, &key][..], &level].concat()).await;
        let got = cluster.expect(0, &[&["get", &key][..], &level].concat()).await;
        assert_eq!(got.text(), key);
    }
    let refused = cluster.run("get k --timeout 1500ms").await;
    assert_eq!(refused.code, 5, "{refused:?}");
    let first = cluster.node(1).listen.to_string();
    let get_all = ["get", "k", "--level", "eventual:all", "--timeout", "5s", "--endpoints", &first];
    cluster.expect_stderr(5, &get_all, "--level eventual:1").await;
    cluster.node(3).signal("CONT");
    cluster.restart(&[2]).await;
    wait_until("the puts at the other nodes", PROPAGATION_TIMEOUT, async || {
        let all = "get n/7 --level eventual:all";
        cluster.run(all).await.text() == "n/7"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_with_eventual_rung_returns_all_pages() {
    let cluster = Cluster::start(1).await;
    // More data than fits in one page.
    let value = "v".repeat(1 << 20);
    for number in 0..6 {
        cluster.client().put(format!("large/{number}"), value.clone()).await.unwrap();
    }
    let ladder = "linearizable@4s > eventual:one";
    let scanned = cluster.run(&["scan", "large/", "--level", ladder]).await;
    assert_eq!((scanned.code, scanned.text().lines().count()), (0, 6), "{}", scanned.stderr);
}
