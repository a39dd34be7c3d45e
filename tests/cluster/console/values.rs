//! The console shows the values, order and times that the command line shows, and all of each value.

use serde_json::Value;

use super::{open_console, put_siblings, run_suggested};
use crate::harness::Cluster;
use crate::matrix::source::Source;
use crate::matrix::states::State;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs chromium"]
async fn a_key_in_every_state_is_shown_and_downloaded_as_the_command_line_prints_it() {
    let mut source = Source::create(1, 1, Source::MODES).await;
    source.store_keys(Source::MODES).await;
    let mut browser = open_console(source.http, "");
    for key in &source.keys {
        let cli = source.cluster.keyspace(&key.keyspace);
        let name = key.name.replace('/', "%2F");
        browser.go(&format!("key/{}/{name}", key.keyspace));
        browser.wait_for_text("Available levels");
        if key.state == State::Secret {
            assert_eq!(browser.texts(".value pre"), ["(secret)"], "{key}");
            browser.press("Reveal the secret");
        }
        let expected: Vec<u8> = match key.state {
            State::Siblings => {
                cli.expect(0, &format!("get {} -o json", key.name)).await.json()["value"]
                    .as_str()
                    .unwrap()
                    .into()
            }
            State::Set | State::ExpiringSet | State::Map => {
                let row = cli.expect(0, &format!("scan {}", key.name)).await.text();
                row.split('\t').nth(1).unwrap().into()
            }
            _ => cli.expect(0, &format!("get {} --raw", key.name)).await.stdout,
        };
        assert!(browser.download("live") == expected, "{key}");
        let header = browser.texts(".value header").remove(0).replace(',', "");
        assert!(header.contains(&format!(" {} bytes", expected.len())), "{key}: {header}");
        assert_eq!(browser.texts(".value pre").len(), key.state.values().len(), "{key}");
        assert_eq!(browser.text().contains("Expires"), key.state.expires(), "{key}");
        let is_cut = browser.text().contains("Only the first");
        assert_eq!(is_cut, key.state == State::Large, "{key}");
        browser.press(if is_cut { "Show all" } else { "Show raw" });
        browser.wait_for_text("as loaded when you opened it");
        let text = String::from_utf8(expected).unwrap_or_else(|_| "000000  00 ff 1b 80".to_owned());
        assert!(browser.texts("dialog[open] pre") == [text], "{key}");

        // A list shows the start of the newest value, and when it was written.
        browser.go(&format!("keys/{}/{name}", key.keyspace));
        browser.wait_for_text("Written");
        let row = cli.expect(0, &format!("scan {}", key.name)).await.stdout;
        let row = String::from_utf8_lossy(&row);
        let shown = browser.texts(".preview .stored, .preview.quiet").remove(0);
        let start = shown.trim_end_matches('…');
        assert!(
            matches!(key.state, State::Binary | State::Secret)
                || row.contains(&format!("\t{start}")),
            "{key}: {shown}"
        );
        assert_eq!(start.is_empty(), key.state == State::Empty, "{key}");
        if key.revision() > 0 {
            assert_eq!(browser.texts("main time").len(), 1, "{key}");
        }
    }
    assert_eq!(browser.errors(), [] as [Value; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium"]
async fn siblings_and_numbers_are_those_of_the_command_line() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    let mut browser = open_console(cluster.node(1).http, "");
    for (key, level) in [("it's", "linearizable"), ("-b", "eventual:all")] {
        put_siblings(&client, key, level).await;
        browser.go(&format!("key/default/{key}"));
        browser.wait_for_text("2 concurrent values");
        let times = browser.properties(".value header time", "dateTime");
        assert!(times.len() == 2 && times[0] < times[1], "{times:?}");
        let shown = browser.texts(".value pre");
        if key == "-b" {
            run_suggested(&mut browser, &cluster.cli()).await;
        } else {
            let history = cluster.expect(0, &["history", key]).await.text();
            assert!(times.iter().all(|time| history.contains(time)), "{times:?}: {history}");
            cluster.expect(0, &["resolve", key, "--pick", "1"]).await;
        }
        let kept = cluster.expect(0, &["get", "--", key]).await.text();
        assert_eq!(kept, if key == "-b" { "merged" } else { shown[0].as_str() });
    }

    let json = r#"{"a":123456789012.123456789,"b":1e400,"c":10.50,"c":"x, {y}"}"#;
    client.put("json", json).await.unwrap();
    browser.go("key/default/json");
    browser.wait_for_text(
        "{\n  \"a\": 123456789012.123456789,\n  \"b\": 1e400,\n  \"c\": 10.50,\n  \"c\": \"x, {y}\"\n}",
    );
    cluster.expect(0, "keyspace create hits --conflict counter --replication 1").await;
    let increment = quorate_client::Change::Increment(9_007_199_254_740_993);
    let hits = client.keyspace("hits").unwrap();
    hits.update("n", increment, quorate_client::WriteOptions::default()).await.unwrap();
    browser.go("key/hits/n");
    browser.wait_for_text("9007199254740993");

    // Two old versions that differ only after their previews.
    for end in ["one", "two", "new"] {
        client.put("long", format!("{}{end}", "x".repeat(200))).await.unwrap();
    }
    browser.go("key/default/long");
    browser.wait_for_text("History");
    browser.evaluate("document.querySelector('.history li:last-child button').click()");
    browser.wait_for_text("xxone");
    assert!(browser.download("long").ends_with(b"xxone"));
    assert_eq!(browser.errors(), [] as [Value; 0]);
}
