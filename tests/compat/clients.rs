//! What the clients of past releases stored is still accepted, and gives the result that the release gave.
//!
//! The directory `clients` of an archive has these files, as far as the release has the feature:
//!
//! | file | content |
//! | --- | --- |
//! | `KEYSPACE.scan`, `.query`, `.history` | the protobuf request for the second page, with its page token |
//! | `KEYSPACE.watch` | the protobuf request that resumes a watch; some positions are within a revision |
//! | `*.token`, `*.context`, `*.cursor` | session tokens, causal contexts and feed cursors, which `ask-clients` uses |
//! | `cache`, `cache-endpoints` | a last-known-good copy with `app/port` = 1, and its client's endpoints. The cluster has 2 |
//! | `recorded-at-ms` | the time of the recording, since the Unix epoch |
//!
//! The keyspace `brief` no longer has the history that its files need. The others keep theirs for 30 days, which is the
//! limit, so the nodes run with their clocks set back.

use std::path::Path;

use prost_reflect::prost::Message;
use quorate_cluster::environment::{Clock, SystemClock};
use quorate_proto::v1::{self, kv_client::KvClient, watch_client::WatchClient};
use quorate_types::stable_hash;
use tonic::Status;
use tonic::transport::Channel;
use tonic_types::StatusExt;

use super::archives::{Archive, Servers};
use super::{cases, recorded, run_script};
use crate::cli::Cli;
use crate::harness::{READY_TIMEOUT, free_address};

/// The age of an archive by the clocks of its nodes.
const AGE_MS: i64 = 3_600_000;
/// The key of the last event of each watch.
const LAST_WATCHED_KEY: &[u8] = b"watch/z7";

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn file_names(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).unwrap();
    let mut names =
        Vec::from_iter(entries.map(|it| it.unwrap().file_name().into_string().unwrap()));
    names.sort();
    names
}

/// Returns the keys of a watch's remaining events, sorted.
async fn resume_watch(channel: Channel, request: &[u8]) -> Result<Vec<String>, Status> {
    let request = v1::WatchRequest::decode(request).unwrap();
    let mut stream = WatchClient::new(channel).watch(request).await?.into_inner();
    let (mut keys, mut last_revision) = (Vec::new(), u64::MAX);
    while let Some(response) = stream.message().await? {
        for entry in response.events.into_iter().filter_map(|event| event.entry) {
            if entry.key == LAST_WATCHED_KEY {
                last_revision = entry.revision;
            }
            keys.push(text(&entry.key));
        }
        if response.complete_revision >= last_revision {
            break;
        }
    }
    keys.sort();
    Ok(keys)
}

/// Returns the rest of a stored request's result, or `None` for another kind of file.
async fn resume(
    channel: Channel,
    kind: &str,
    request: &[u8],
) -> Result<Option<Vec<String>>, Status> {
    macro_rules! remaining_pages {
        ($call:ident, $request:ident, $row:expr) => {{
            let (mut request, mut rows) = (v1::$request::decode(request).unwrap(), Vec::new());
            assert!(!request.page_token.is_empty());
            while !request.page_token.is_empty() {
                let page =
                    KvClient::new(channel.clone()).$call(request.clone()).await?.into_inner();
                let entries = page.entries.into_iter().filter_map($row);
                rows.extend(entries.map(|it| format!("{}={}", text(&it.key), text(&it.value))));
                request.page_token = page.next_page_token;
            }
            rows
        }};
    }
    Ok(Some(match kind {
        "scan" => remaining_pages!(scan, ScanRequest, Some),
        "query" => remaining_pages!(query, QueryRequest, Some),
        "history" => remaining_pages!(history, HistoryRequest, |entry| entry.version),
        "watch" => resume_watch(channel, request).await?,
        _ => return Ok(None),
    }))
}

/// Returns one line for each stored request: its result, or the reason of its error.
async fn resume_requests(endpoint: &str, directory: &Path) -> String {
    let channel =
        Channel::from_shared(format!("http://{endpoint}")).unwrap().connect().await.unwrap();
    let mut lines = String::new();
    for name in file_names(directory) {
        let Some((_, kind)) = name.rsplit_once('.') else { continue };
        let request = std::fs::read(directory.join(&name)).unwrap();
        let resumed = tokio::time::timeout(READY_TIMEOUT, resume(channel.clone(), kind, &request));
        let result = match resumed.await.unwrap_or_else(|_| panic!("{name} timed out")) {
            Ok(Some(rows)) => rows.join(" "),
            Ok(None) => continue,
            Err(status) => {
                status.get_details_error_info().map_or_else(|| status.to_string(), |it| it.reason)
            }
        };
        lines += &format!("{name}: {result}\n");
    }
    lines
}

/// Runs a job with the stored copy and these endpoints, and returns the job's `PORT`.
async fn port_with_cache(directory: &Path, endpoints: &[String], level: &str) -> String {
    // From release 3 on, a copy's name has the hash of its client's endpoints.
    let hash = |mut endpoints: Vec<&str>| {
        endpoints.sort_unstable();
        format!("{:016x}", stable_hash(endpoints.join(",").as_bytes()))
    };
    let original = std::fs::read_to_string(directory.join("cache-endpoints")).unwrap();
    let (from, to) =
        (hash(original.split(',').collect()), hash(endpoints.iter().map(String::as_str).collect()));
    let (stored, cache) = (directory.join("cache"), tempfile::tempdir().unwrap());
    for name in file_names(&stored) {
        std::fs::copy(stored.join(&name), cache.path().join(name.replace(&from, &to))).unwrap();
    }
    let cli = Cli::default()
        .env("QUORATE_ENDPOINTS", endpoints.join(","))
        .env("QUORATE_CACHE", cache.path());
    let job =
        ["exec", "--keyspace=kept", "--prefix=app/", "--level", level, "--", "printenv", "PORT"];
    cli.expect(0, &job).await.text()
}

async fn check_clients(archive: Archive) {
    let mut servers = Servers::unpack(archive);
    let directory = servers.files.path().join("clients");
    let recorded_at_ms: i64 =
        std::fs::read_to_string(directory.join("recorded-at-ms")).unwrap().parse().unwrap();
    let now_ms = (SystemClock.now().0 / 1000) as i64;
    let offset_file = servers.cluster.dir().join("clock");
    std::fs::write(&offset_file, (recorded_at_ms + AGE_MS - now_ms).to_string()).unwrap();
    servers.add_all(&[format!("--clock-offset-file={}", offset_file.display())]);
    servers.check().await;

    let endpoints = servers.cluster.endpoints();
    let resumed = resume_requests(&endpoints[2], &directory).await;
    let ran = run_script("ask-clients", &servers.cli().env("CLIENTS", &directory)).await;
    let Archive(release, name) = archive;
    let expected = recorded(&format!("release-{release}/expected-{name}-clients.txt"));
    assert_eq!(resumed + ran.text().as_str(), expected, "{}", ran.stderr);

    let unreachable = [free_address().to_string()];
    assert_eq!(
        port_with_cache(&directory, &unreachable, "linearizable@100ms > cached:3650d").await,
        "1"
    );
    assert_eq!(
        port_with_cache(&directory, &endpoints, "linearizable@30s > cached:3650d").await,
        "2"
    );
}

cases! {
    #[ignore = "extended: real time"] resumes_release_1_lagging => check_clients(Archive(1, "lagging"));
    resumes_release_2_lagging => check_clients(Archive(2, "lagging"));
    #[ignore = "extended: real time"] resumes_release_3_lagging => check_clients(Archive(3, "lagging"));
    #[ignore = "extended: real time"] resumes_release_4_lagging => check_clients(Archive(4, "lagging"));
    resumes_release_5_lagging => check_clients(Archive(5, "lagging"));
    #[ignore = "extended: real time"] resumes_release_6_lagging => check_clients(Archive(6, "lagging"));
    #[ignore = "extended: real time"] resumes_release_6_unfinished => check_clients(Archive(6, "unfinished"));
}
