//! `exec`, `render` and the client's local copies: with servers available, while keys change, and with all
//! servers unreachable.

use std::path::Path;
use std::time::Duration;

use quorate_client::cached::{CachedLadder, CachedOptions};
use serde_json::Value;

use crate::cli::Cli;
use crate::harness::{Cluster, signal, wait_until};

/// Maximum time for a change to reach a watching client on a busy machine.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(20);

fn read_text(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_uses_local_copy_when_servers_are_unreachable() {
    let mut cluster = Cluster::start(1).await;
    cluster.expect(0, "put app/db/host h1").await;
    let cache = cluster.dir().join("cache");
    let cache = cache.to_str().unwrap().to_owned();
    let command = [
        "exec",
        "--prefix",
        "app/",
        "--cache",
        &cache,
        "--level",
        "linearizable@1s > cached:10m",
        "--receipt",
        "--output",
        "json",
        "--",
        "sh",
        "-c",
        "echo $DB_HOST",
    ];
    let mut with_long_timeout = command;
    with_long_timeout[6] = "linearizable@4s > cached:10m";
    let served = cluster.expect(0, &with_long_timeout).await;
    assert_eq!(served.text(), "h1");
    let receipt: Value = serde_json::from_str(&served.stderr).unwrap();
    assert_eq!(receipt["level"], "linearizable");
    assert!(receipt.get("cached_age_ms").is_none(), "{receipt}");

    let template = cluster.dir().join("t.j2");
    std::fs::write(&template, "host={{ get('app/db/host') }}").unwrap();
    let out = cluster.dir().join("out");
    let render =
        [&["render", template.to_str().unwrap(), out.to_str().unwrap()][..], &command[1..7]]
            .concat();

    // The servers hang: connections are accepted but get no response.
    cluster.signal_all("STOP");
    assert_eq!(cluster.expect(0, &command).await.text(), "h1");
    cluster.expect(0, &render).await;
    assert_eq!(read_text(&out), "host=h1");
    // The servers are down: connections are refused.
    cluster.kill_all();
    let from_cache = cluster.expect(0, &command).await;
    assert_eq!(from_cache.text(), "h1");
    let receipt: Value = serde_json::from_str(&from_cache.stderr).unwrap();
    assert_eq!((&receipt["level"], &receipt["rung"]), (&"cached".into(), &1.into()));
    let age = receipt["cached_age_ms"].as_u64().unwrap();
    assert!(age > 0, "{receipt}");
    assert!(!receipt["failed"][0].as_str().unwrap().is_empty());

    // A copy is not used if it is too old, is for another prefix, or is corrupt.
    let mut older = command;
    older[6] = "linearizable@1s > cached:1ms";
    cluster.expect_stderr(5, &older, "old").await;
    let mut other = command;
    other[2] = "app/db/";
    cluster.expect(5, &other).await;
    let file = std::fs::read_dir(&cache).unwrap().map(|entry| entry.unwrap().path());
    let file = file.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    // A file with the name that release 2 gave it is still used.
    let old_name = format!("default-{:016x}.copy", quorate_types::stable_hash(b"app/"));
    std::fs::rename(&file, file.with_file_name(old_name)).unwrap();
    assert_eq!(cluster.expect(0, &command).await.text(), "h1");
    let mut bytes = std::fs::read(&file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&file, bytes).unwrap();
    cluster.expect_stderr(5, &command, "no local copy").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_copy_stays_fresh_and_reports_its_age_when_offline() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.put("app/a", "1").await.unwrap();
    let options = CachedOptions { prefix: "app/".into(), folder: None };
    let mut copy = client.cached(options).await.unwrap();
    let cache_only: CachedLadder = "cached:1h".parse().unwrap();
    let error = copy.read(&cache_only).await.unwrap_err();
    assert!(error.to_string().contains("no local copy"), "{error}");
    copy.follow();
    for value in ["1", "2", "3"] {
        client.put("app/a", value).await.unwrap();
        wait_until("the copy to update", PROPAGATION_TIMEOUT, async || {
            let got = copy.get(b"app/a", &cache_only).await;
            got.is_ok_and(|(entry, receipt)| {
                assert!(receipt.cached_age.is_some());
                entry.is_some_and(|entry| entry.value == value)
            })
        })
        .await;
    }
    client.delete("app/a").await.unwrap();
    wait_until("the delete to reach the copy", PROPAGATION_TIMEOUT, async || {
        copy.get(b"app/a", &cache_only).await.is_ok_and(|(entry, _)| entry.is_none())
    })
    .await;
    // Without further writes, the copy's age grows until the next comparison with the server.
    wait_until("the copy to be old", PROPAGATION_TIMEOUT, async || {
        copy.age().unwrap() > Duration::from_secs(1)
    })
    .await;
    wait_until("the copy to be refreshed", PROPAGATION_TIMEOUT, async || {
        copy.age().unwrap() < Duration::from_secs(1)
    })
    .await;
    cluster.kill_all();
    let ladder: CachedLadder = "linearizable@100ms > cached:1h".parse().unwrap();
    let state = copy.read(&ladder).await.unwrap();
    assert_eq!(state.receipt.rung, 1);
    assert_eq!(state.receipt.failed.len(), 1);
    wait_until("the age to grow", PROPAGATION_TIMEOUT, async || {
        copy.age().unwrap() > Duration::from_secs(2)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn render_updates_file_and_keeps_it_on_failure() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "put app/a 1").await;
    let dir = cluster.dir().to_owned();
    let (template, out, log) = (dir.join("t.j2"), dir.join("out"), dir.join("log"));
    std::fs::write(&template, "a={{ get('app/a') }}\n").unwrap();
    let paths = [template.to_str().unwrap(), out.to_str().unwrap()];
    let once = ["render", paths[0], paths[1], "--prefix", "app/", "--output", "json"];
    assert_eq!(cluster.expect(0, &once).await.json()["replaced"], true);
    assert_eq!(cluster.expect(0, &once).await.json()["replaced"], false);
    assert_eq!(read_text(&out), "a=1\n");

    let on_change = format!("echo changed >> {}", log.display());
    let mut command = cluster.command(&[
        "render",
        paths[0],
        paths[1],
        "--prefix",
        "app/",
        "--on-change",
        &on_change,
    ]);
    command.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::piped());
    let mut child = command.spawn().unwrap();
    for value in ["2", "3"] {
        cluster.expect(0, &["put", "app/a", value]).await;
        wait_until("the file to be replaced", PROPAGATION_TIMEOUT, async || {
            read_text(&out) == format!("a={value}\n")
        })
        .await;
    }
    wait_until("the command to run", PROPAGATION_TIMEOUT, async || {
        read_text(&log).contains("changed")
    })
    .await;
    // The template fails halfway through, and the file is left unchanged.
    let half = "a={{ get('app/a') }}\n{{ get('app/none') }}\n";
    std::fs::write(&template, half).unwrap();
    cluster.expect_stderr(1, &once, "t.j2, line 2").await;
    cluster.expect(0, "put app/a 4").await;
    cluster.expect(0, "put app/none now").await;
    wait_until("the file after the failure", PROPAGATION_TIMEOUT, async || {
        read_text(&out) == "a=4\nnow\n"
    })
    .await;
    child.kill().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_restarts_command_when_variables_change() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "put app/level 1").await;
    let out = cluster.dir().join("out");
    let script = format!("echo $LEVEL >> {}; exec sleep 600", out.display());
    let mut command = cluster.command("exec --prefix app/ --restart -- sh -c");
    let mut child = command.arg(script).spawn().unwrap();
    wait_until("the first start", PROPAGATION_TIMEOUT, async || read_text(&out) == "1\n").await;
    cluster.expect(0, "put app/level 2").await;
    wait_until("the second start", PROPAGATION_TIMEOUT, async || read_text(&out) == "1\n2\n").await;
    signal(child.id().unwrap(), "TERM");
    assert!(child.wait().await.unwrap().success());

    let exits = ["exec", "--prefix", "app/", "--restart", "--", "sh", "-c", "exit 9"];
    cluster.expect(9, &exits).await;
    let pristine = "exec --prefix app/ --pristine --no-upcase -- /usr/bin/env";
    assert_eq!(cluster.expect(0, pristine).await.text(), "level=2");
    cluster.expect(0, "put app/LEVEL 3").await;
    cluster.expect_stderr(1, "exec --prefix app/ -- true", "both map to the variable LEVEL").await;
    let unreachable = "exec --prefix app/ --endpoints 127.0.0.1:1 --timeout 1s -- true";
    Cli::default().expect(5, unreachable).await;
}
