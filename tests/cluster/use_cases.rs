//! Runs the commands in `docs/guide/uses/` and `docs/guide/indexes.md`, then their example programs, and
//! checks the output.

#![allow(dead_code, reason = "each program has a `main`")]

#[path = "../../clients/rust/examples/cache.rs"]
mod cache;
#[path = "../../clients/rust/examples/configuration.rs"]
mod configuration;
#[path = "../../clients/rust/examples/devices.rs"]
mod devices;
#[path = "../../clients/rust/examples/sessions.rs"]
mod sessions;

use crate::doc_examples::run_doc_page;
use crate::harness::Cluster;

const PAGES: [&str; 5] = [
    include_str!("../../docs/guide/indexes.md"),
    include_str!("../../docs/guide/uses/sessions.md"),
    include_str!("../../docs/guide/uses/cache.md"),
    include_str!("../../docs/guide/uses/configuration.md"),
    include_str!("../../docs/guide/uses/devices.md"),
];
const EXPECTED_OUTPUT: &str = "\
open: true
ended 2 sessions
open: false
made: <h1>/prices</h1>
cached: <h1>/prices</h1>
starting with 8 workers
going on with 9 workers
2026-12-24T10: 6 readings, up to 5 bar
2026-12-24T11: 6 readings, up to 11 bar
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn use_case_pages_and_examples_match_their_output() {
    // One node: the pages show reads at weak levels right after their writes.
    let mut cluster = Cluster::start(1).await;
    for (number, page) in PAGES.into_iter().enumerate() {
        let command_count = run_doc_page(&mut cluster, &format!("reader-{number}"), page).await;
        assert!(command_count > 5, "found only {command_count} commands");
    }
    let (client, mut out) = (cluster.client(), Vec::new());
    sessions::run(&client, &mut out).await.unwrap();
    cache::run(&client, &mut out).await.unwrap();
    configuration::run(&client, &mut out).await.unwrap();
    devices::run(&client, &mut out).await.unwrap();
    assert_eq!(String::from_utf8(out).unwrap(), EXPECTED_OUTPUT);
}
