//! Programs get the configuration that was meant: from common file formats, from the right prefix and cluster,
//! and after failed deliveries.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use crate::files::write;
use crate::harness::{Cluster, wait_until};

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_and_prefixes_give_the_intended_values() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "put apple/token other").await;
    for (name, text) in [
        ("a.yaml", "db: {host: h}\n---\nempty:\n---\n"),
        (".env", "DB_HOST=h\nEMPTY=\n"),
        ("a.properties", "db.host = h\nempty\n"),
        ("a.json", "{\"db/host\": \"h\", // comment\n\"empty\": \"\",}"),
    ] {
        let path = write(cluster.dir(), name, text);
        cluster.expect(0, &["config", "apply", "app", &path, "--prune"]).await;
        let preview = cluster.expect(0, &["config", "diff", "new", &path]).await;
        assert!(preview.text().contains("(empty)"), "{preview:?}");
        let variables = cluster.expect(0, "exec --prefix app --pristine -- /usr/bin/env").await;
        assert_eq!(variables.text(), "DB_HOST=h\nEMPTY=", "{name}");
    }
    let path = write(cluster.dir(), "twice.yaml", "a/b: 1\na:\n  b: 2\n");
    cluster.expect_stderr(2, &["config", "apply", "app", &path], "twice.yaml: line 3").await;
    for template in ["{{ get('apple/token', 'none') }}", "{{ keys('apple/') }}"] {
        let path = write(cluster.dir(), "t.j2", template);
        cluster
            .expect_stderr(
                1,
                &["render", &path, &format!("{path}.out"), "--prefix", "app/"],
                "outside --prefix",
            )
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flags_keep_their_type_and_have_a_history() {
    let cluster = Cluster::start(1).await;
    for (value, code, expected) in [
        ("true", 0, "true"),
        ("off", 0, "false"),
        ("True", 0, "true"),
        ("maybe", 2, "true"),
        ("5 --type number", 0, "5"),
        ("5,5", 2, "5"),
        ("off --type string", 0, "\"off\""),
        ("1.10", 0, "\"1.10\""),
    ] {
        cluster.expect(code, &format!("flag set pay {value}")).await;
        let found = cluster.expect(0, "flag get pay --output json").await;
        assert_eq!(found.json()["value"].to_string(), expected, "{value}");
    }
    cluster.expect(0, "flag delete pay").await;
    for missing in ["flag delete pay", "flag get pay", "flag history other"] {
        cluster.expect(3, missing).await;
    }
    let history = cluster.expect(0, "flag history pay --output json").await.lines();
    assert_eq!(history.len(), 7);
    assert_eq!(history[0]["deleted"], true);
    assert_eq!(history[5]["definition"]["default"], "off");
    cluster.expect(0, "flag rollback pay").await;
    assert_eq!(cluster.expect(0, "flag get pay --level stale").await.text(), "1.10");
    cluster.expect(3, "flag rollback pay 9").await;

    // A flag from before the steps keeps its definition as step 0, and its expiry.
    let (client, definition) =
        (cluster.client(), r#"{"type":"number","variants":{"a":1},"default":"a"}"#);
    cluster.expect(0, &["put", "flags/old", definition, "--ttl", "1h"]).await;
    let before = client.get("flags/old").await.unwrap().entry.unwrap();
    cluster
        .run_all(&["flag set old 2 --author bob -m two", "flag set old 2", "flag set old 3"])
        .await;
    let history = cluster.expect(0, "flag history old --output json").await.lines();
    let steps: Vec<_> = history.iter().map(|version| version["step"].as_u64()).collect();
    assert_eq!(steps, [Some(2), Some(1), Some(0)]);
    assert_eq!((&history[1]["author"], &history[1]["message"]), (&"bob".into(), &"two".into()));
    cluster.expect(0, "flag rollback old 0").await;
    let after = client.get("flags/old").await.unwrap().entry.unwrap();
    assert_eq!((after.value, after.expires_at), (before.value, before.expires_at));
    // The last change need not be a step.
    cluster.run_all(&["put flags/old broken", "flag rollback old"]).await;
    assert_eq!(cluster.expect(0, "flag get old").await.text(), "1");
    assert_eq!(client.config_prefixes(10).await.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clusters_do_not_share_copies() {
    let production = Cluster::start(1).await;
    let staging = production.start_another(1).await;
    let cache = production.dir().join("cache").display().to_string();
    for level in ["linearizable", "cached:1h"] {
        for (cluster, name) in [(&production, "production"), (&staging, "staging")] {
            cluster.client().put("app/db", name).await.unwrap();
            let exec = format!("exec --prefix app/ --cache {cache} --level {level} -- printenv DB");
            assert_eq!(cluster.expect(0, &exec).await.text(), name);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_deliveries_are_retried() {
    let cluster = Cluster::start(1).await;
    let (client, dir) = (cluster.client(), cluster.dir());
    let wait_for = async |name: &str, text: &str| {
        let has_text =
            async || fs::read_to_string(dir.join(name)).is_ok_and(|it| it.contains(text));
        wait_until(text, TIMEOUT, has_text).await;
    };
    client.put("app/host", "first").await.unwrap();
    write(cluster.dir(), "t.j2", "{{ get('app/host') }}");
    let dirs = ["etc", "loaded", "cache"].map(|name| dir.join(name));
    dirs.iter().for_each(|dir| fs::create_dir(dir).unwrap());
    let mut render = cluster.command("render t.j2 etc/out --prefix app/ --cache cache --on-change");
    render.arg("cp etc/out loaded/out").current_dir(dir).stdout(Stdio::null());
    let _render = render.stderr(fs::File::create(dir.join("errors")).unwrap()).spawn().unwrap();
    wait_for("loaded/out", "first").await;

    // Saving the copy, writing the file and running the command all fail now.
    dirs.iter().for_each(|dir| fs::rename(dir, dir.with_extension("old")).unwrap());
    client.put("app/host", "second").await.unwrap();
    wait_for("errors", "etc/out is unchanged").await;
    fs::create_dir(&dirs[0]).unwrap();
    wait_for("errors", "the command failed").await;
    fs::create_dir(&dirs[1]).unwrap();
    wait_for("loaded/out", "second").await;
}
