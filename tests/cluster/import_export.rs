//! Importing and then exporting a directory tree reproduces it byte for byte.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use quorate_client::WriteOptions;

use crate::cli::CommandOutput;
use crate::files::{read_tree, write};
use crate::harness::{Cluster, read_at, signal, wait_until};

/// Number of files in the generated tree. Set `QUORATE_TREE=PATH` to use an existing tree instead.
const FILES: usize = 400;
const LARGE_FILE_BYTES: usize = 900 << 10;
const SKIPPED_LINKS: u64 = 1;

/// Generates nested text and binary files of many sizes, and files with unusual names.
fn build_tree(dir: &Path) {
    for number in 0..FILES {
        let path = format!("d{}/d{}/file-{number}", number % 7, number % 31);
        let size = if number % 100 == 0 { 100_000 } else { number };
        let bytes = if number % 3 == 0 {
            Vec::from_iter((0..=u8::MAX).cycle().skip(number).take(size))
        } else {
            let line = format!("setting = {number}\n");
            Vec::from_iter(line.bytes().cycle().take(size))
        };
        write(dir, path, bytes);
    }
    write(dir, "with space/a file", b"spaces");
    write(dir, "ünïcödé/日本語.conf", "größe=1".as_bytes());
    write(dir, OsStr::from_bytes(b"not-\xff\xfe-text"), b"bytes");
    write(dir, "empty", b"");
    write(dir, "new\nline\tand \"quotes\" 'too'", b"names");
    write(dir, "large", vec![7; LARGE_FILE_BYTES]);
    write(dir, "binary", (0..=255).collect::<Vec<u8>>());
    std::os::unix::fs::symlink("empty", dir.join("link")).unwrap();
}

fn assert_equal(one: &Path, other: &Path) {
    let (one, other) = (read_tree(one), read_tree(other));
    for (name, bytes) in &one {
        assert!(other.get(name) == Some(bytes), "{name:?} differs or is missing");
    }
    assert_eq!(one.len(), other.len(), "the export contains extra files");
}

fn count(ran: &CommandOutput, name: &str) -> u64 {
    ran.json()[name].as_u64().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tree_round_trips_through_import_and_export() {
    let cluster = Cluster::start(1).await;
    let tree = match std::env::var_os("QUORATE_TREE") {
        Some(path) => PathBuf::from(path),
        None => {
            let tree = cluster.dir().join("tree");
            build_tree(&tree);
            tree
        }
    };
    let path = tree.to_str().unwrap();
    let started = Instant::now();
    let first = cluster.expect(0, &["import", path, "-o", "json"]).await;
    let (written, imported) = (count(&first, "written"), started.elapsed());
    assert!(written > 0 && count(&first, "failed") == 0, "{first:?}");
    assert!(count(&first, "skipped") >= SKIPPED_LINKS, "{first:?}");
    let again = cluster.expect(0, &["import", path, "-o", "json"]).await;
    assert_eq!(count(&again, "written"), 0, "{again:?}");
    assert_eq!(count(&again, "unchanged"), written, "{again:?}");

    let started = Instant::now();
    let out = cluster.dir().join("out");
    // The key that the harness wrote is not part of the tree.
    cluster.expect(0, "delete ready").await;
    cluster.expect(0, &["export", "--to", out.to_str().unwrap()]).await;
    assert_equal(&tree, &out);
    eprintln!("{written} files imported in {imported:.1?}, exported in {:.1?}", started.elapsed());
    lines(&cluster, &tree).await;
}

/// The same round trip through JSON Lines, under a prefix.
async fn lines(cluster: &Cluster, tree: &Path) {
    let lines = cluster.dir().join("keys.jsonl");
    let out = cluster.dir().join("out-of-lines");
    let lines = lines.to_str().unwrap();
    cluster.expect(0, &["export", "--to", lines]).await;
    cluster.expect(0, &["import", lines, "--prefix", "copy/"]).await;
    cluster.expect(0, &["export", "copy/", "--to", out.to_str().unwrap()]).await;
    assert_equal(tree, &out);
    let existing = ["export", "copy/", "--to", out.to_str().unwrap()];
    cluster.expect_stderr(2, &existing, "out-of-lines").await;
}

/// JSON Lines preserve siblings and TTLs, which plain files cannot, in mixed and eventual keyspaces.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn json_lines_preserve_siblings_and_ttls() {
    let cluster = Cluster::start(3).await;
    for mode in ["mixed", "eventual"] {
        let create = ["keyspace", "create", mode, "--mode", mode];
        cluster.expect(0, &create).await;
        let keyspace = cluster.keyspace(mode);
        let level = ["--level", "eventual:quorum"];
        let empty_context = cluster.dir().join("unseen");
        let context_args = ["--context-file", empty_context.to_str().unwrap()];
        for (value, flags) in [("one", &["--ttl", "1h"][..]), ("two", &[]), ("three", &[])] {
            std::fs::write(&empty_context, b"").unwrap();
            let put = [&["put", "s", value], &level[..], &context_args, flags].concat();
            keyspace.expect(0, &put).await;
        }
        keyspace.expect(0, "put short v --ttl 10s").await;
        keyspace.expect(0, "put long v --ttl 1h").await;
        keyspace.expect(0, "put plain v").await;
        let read_values = async || {
            let get = [&["get", "s", "-o", "json"], &level[..]].concat();
            let got = keyspace.expect(0, &get).await.json();
            let one = |read_values: &serde_json::Value| {
                let value = read_values["value"].as_str().unwrap().to_owned();
                (value, read_values.get("expires_at").is_some())
            };
            let siblings = got["siblings"].as_array().unwrap().iter().map(one);
            let mut all: Vec<_> = siblings.chain([one(&got)]).collect();
            all.sort();
            all
        };
        let values = [("one", true), ("three", false), ("two", false)];
        let values = values.map(|(value, expires)| (value.to_owned(), expires));
        assert_eq!(read_values().await, values);
        let lines = cluster.dir().join(format!("{mode}.jsonl"));
        let lines = lines.to_str().unwrap();
        // Wait for the log to absorb the eventual writes.
        wait_until("all values", Duration::from_secs(20), async || {
            let _ = std::fs::remove_file(lines);
            keyspace.expect(0, &["export", "--to", lines]).await;
            let text = std::fs::read_to_string(lines).unwrap();
            ["one", "two", "three"].iter().all(|value| text.contains(value))
        })
        .await;
        keyspace.expect(0, "delete s long plain").await;
        wait_until("the short TTL to expire", Duration::from_secs(20), async || {
            keyspace.expect(0, &["import", lines, "-o", "json"]).await.json()["skipped"] == 1
        })
        .await;
        assert_eq!(read_values().await, values);
        let again = keyspace.expect(0, &["import", lines, "-o", "json"]).await.json();
        assert_eq!((&again["written"], &again["unchanged"]), (&0.into(), &3.into()));
        let long = keyspace.expect(0, "get long -o json").await.json();
        assert!(long["expires_at"].is_u64(), "{long}");
        let plain = keyspace.expect(0, "get plain -o json").await.json();
        assert!(plain.get("expires_at").is_none(), "{plain}");
        let dir = cluster.dir().join(mode);
        let export = ["export", "--to", dir.to_str().unwrap()];
        keyspace.expect_stderr(1, &export, "nothing was exported").await;
        let exported = keyspace.expect(0, &[&export[..], &["--allow-incomplete"]].concat()).await;
        assert!(exported.stderr.contains("s: 2 concurrent value(s)"), "{exported:?}");
        assert!(exported.stderr.contains("long: its time to live"), "{exported:?}");
    }
    let strong = "keyspace create strong --mode strong";
    cluster.expect(0, strong).await;
    let lines = cluster.dir().join("mixed.jsonl");
    let import = ["import", lines.to_str().unwrap(), "--keyspace", "strong"];
    cluster.expect_stderr(6, &import, "siblings: keyspace strong").await;
    cluster.expect(0, "get plain --keyspace strong").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_import_that_was_interrupted_is_completed_by_the_next() {
    let cluster = Cluster::start(3).await;
    let tree = cluster.dir().join("tree");
    build_tree(&tree);
    let path = tree.to_str().unwrap();
    let mut command = cluster.command(&["import", path, "-o", "json"]);
    let child = command.stdout(Stdio::piped()).spawn().unwrap();
    let client = cluster.client();
    wait_until("the first keys", Duration::from_secs(10), async || {
        let page = client.scan(quorate_client::ScanOptions::prefix("d")).await;
        !page.unwrap().entries.is_empty()
    })
    .await;
    signal(child.id().unwrap(), "INT");
    let output = child.wait_with_output().await.unwrap();
    let first: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    eprintln!("interrupted with {}: {first}", output.status);
    if first["interrupted"] == true {
        assert_eq!(output.status.code(), Some(6));
    }
    let second = cluster.expect(0, &["import", path, "-o", "json"]).await;
    assert_eq!(count(&second, "failed"), 0, "{second:?}");
    assert!(count(&second, "unchanged") >= first["written"].as_u64().unwrap());
    cluster.expect(0, "delete ready").await;
    let out = cluster.dir().join("out");
    cluster.expect(0, &["export", "--to", out.to_str().unwrap()]).await;
    assert_equal(&tree, &out);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_tree_is_reported() {
    let cluster = Cluster::start(1).await;
    cluster.expect_stderr(3, "import /no/such/tree", "/no/such/tree").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counters_sets_and_maps_keep_the_expiry_of_each_part() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "upgrade finish").await;
    for (conflict, mode, writes) in [
        ("counter", "mixed", ["incr k 1", "incr k 2", "incr other 3"]),
        ("set", "eventual", ["set-add k c", "set-add k a", "set-add k b"]),
        ("map", "mixed", ["map-put k c 1", "map-put k a 2", "map-put k b 3"]),
    ] {
        let run = async |keyspace: &str, line: &str| {
            let line = format!("{line} --keyspace {keyspace}-{conflict}");
            cluster.expect(0, &line).await
        };
        for name in ["source", "copy"] {
            let create =
                format!("keyspace create {name}-{conflict} --mode {mode} --conflict {conflict}");
            cluster.expect(0, &create).await;
        }
        for (write, ttl) in writes.into_iter().zip(["1h", "2h", "0"]) {
            let alter = format!("keyspace alter source-{conflict} --ttl {ttl}");
            cluster.expect(0, &alter).await;
            run("source", write).await;
        }
        // The import must replace a part that does not expire.
        run("copy", writes[0]).await;
        let file = cluster.dir().join(format!("{conflict}.jsonl"));
        let file = file.display();
        run("source", &format!("export --to {file}")).await;
        run("copy", &format!("import {file}")).await;
        let again = run("copy", &format!("import {file} -o json")).await;
        assert_eq!(again.json()["written"], 0, "{conflict}");

        let get = async |name: &str| {
            let client = cluster.client().keyspace(&format!("{name}-{conflict}"));
            let options = read_at("eventual:one");
            client.unwrap().get_with("k", options).await.unwrap()
        };
        let (source, copy) = (get("source").await, get("copy").await);
        assert_eq!(copy.typed, source.typed);
        let now = source.parts_expire_at.iter().flatten().min().unwrap().0 - 3_600_000_000;
        let minutes_left = |got: &quorate_client::Got| -> Vec<Option<u64>> {
            let expiries = got.parts_expire_at.iter();
            expiries.map(|at| at.map(|at| (at.0 + 1_000_000 - now) / 60_000_000)).collect()
        };
        let expected: &[_] = match conflict {
            "counter" => &[Some(60)],
            _ => &[Some(120), None, Some(60)],
        };
        assert_eq!(minutes_left(&source), expected, "{conflict}");
        assert_eq!(minutes_left(&copy), expected, "{conflict}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leased_value_is_exported_with_the_end_of_its_lease() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let lease = client.grant_lease(Duration::from_secs(600), None).await.unwrap().id;
    let leased = WriteOptions { lease: Some(lease), ..WriteOptions::default() };
    let held = client.put_with("k/lock", "held", leased).await.unwrap().revision.0;
    client.put("k/plain", "v").await.unwrap();
    // For each key, the minutes from the put to its expiry, rounded.
    let minutes = async |name: &str, options: &str| {
        let file = cluster.dir().join(format!("{name}.jsonl"));
        cluster.expect(0, &format!("export k/ --to {} {options}", file.display())).await;
        let text = std::fs::read_to_string(file).unwrap();
        let lines = text.lines().map(|line| line.parse::<serde_json::Value>().unwrap());
        let minutes = |at: u64| (at + 30_000_000 - held) / 60_000_000;
        Vec::from_iter(lines.map(|line| line["expires_at"].as_u64().map(minutes)))
    };
    assert_eq!(minutes("committed", "").await, [Some(10), None]);
    assert_eq!(minutes("eventual", "--level eventual:one").await, [Some(10), None]);

    for command in ["scan k/ -o json", "get k/lock -o json"] {
        let (shown, file) =
            (cluster.expect(0, command).await.text(), cluster.dir().join("k.jsonl"));
        assert!(shown.contains(&format!("\"lease\":\"{lease}\"")), "{shown}");
        std::fs::write(&file, shown.as_bytes()).unwrap();
        let imported = cluster.run(&["import", file.to_str().unwrap(), "--prefix", "copy/"]).await;
        assert!(imported.code != 0 && imported.stderr.contains("has a lease"), "{imported:?}");
    }
    assert!(client.get("copy/k/lock").await.unwrap().entry.is_none());

    client.revoke_lease(lease).await.unwrap();
    let past = minutes("past", &format!("--at {held}")).await;
    assert!(matches!(past[..], [Some(0..10)]), "{past:?}");
}
