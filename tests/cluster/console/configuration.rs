//! The Configuration and Flags pages show what `quorate config` and `quorate flag` do.

use serde_json::Value;

use super::{apply, open_console, run_suggested};
use crate::browser::Browser;
use crate::files::write;
use crate::harness::Cluster;

async fn start_with_secrets() -> Cluster {
    let cluster = Cluster::empty();
    let keys = write(cluster.dir(), "secret-keys", "0123456789abcdefghijklmnopqrstuvwxyz");
    cluster.bootstrap(1, |_| vec![format!("--secret-keys={keys}")]).await
}

/// Submits the page's search form.
fn search(browser: &mut Browser, text: &str) {
    browser.fill("[name=prefix]", text);
    browser.press("Show");
    let ending = format!("/{}", text.replace('/', "%2F"));
    browser.wait_until("search", |browser| {
        let field = browser.evaluate("document.querySelector('[name=prefix]')?.defaultValue");
        field == text && browser.evaluate("location.hash").as_str().unwrap().ends_with(&ending)
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium"]
async fn steps_settings_and_environments_are_those_of_the_command_line() {
    let mut cluster = start_with_secrets().await;
    cluster.expect(0, "keyspace create shop --replication 1").await;
    let (cli, client) = (cluster.keyspace("shop"), cluster.client().keyspace("shop").unwrap());
    cli.expect(0, "config secret mark app/password").await;
    let lines = |last: &str| format!("{}{last}", "line\n".repeat(1200));
    let (old, new) = (lines("old"), lines("new"));
    let first: [(&str, &[u8]); 4] =
        [("db/pool", b"5"), ("ends", b"a\nb\n"), ("logo", b"\xff"), ("long", old.as_bytes())];
    apply(&client, "app", &first).await;
    let second: [(&str, &[u8]); 5] = [
        ("db/pool", b"10"),
        ("ends", b"a\r\nb\r\n"),
        ("logo", b"\xff\xfe"),
        ("long", new.as_bytes()),
        ("password", b"hunter2"),
    ];
    apply(&client, "app", &second).await;
    apply(&client, "prod", &[("db/pool", &b"50"[..]), ("ends", &b"a\r\nb\r\n"[..])]).await;

    let mut browser = open_console(cluster.node(1).http, "config");
    run_suggested(&mut browser, &cli).await;
    browser.evaluate("document.querySelector('select').value = 'shop'");
    browser.press("Show");
    browser.wait_for_text("Prefixes with steps");
    assert_eq!(browser.texts(".folders a"), ["app/", "prod/"]);

    search(&mut browser, "app");
    let printed = cli.expect(0, "config diff app --step 1 --to-step 2").await.text();
    for text in ["only line endings differ", "binary: 1 B to 2 B", "+ new", "+ 10", "(secret)"] {
        assert!(printed.contains(text), "{printed}");
        browser.wait_for_text(text);
    }
    search(&mut browser, "app/db/pool");
    browser.wait_for_text("History of app/db/pool");
    let history = cli.expect(0, "config history app/db/pool -o json").await.lines();
    let field = |name: &str| Vec::from_iter(history.iter().map(|it| it[name].as_str().unwrap()));
    assert_eq!(browser.texts("tbody .stored"), field("value"));
    assert_eq!(browser.properties("tbody time", "dateTime"), field("time"));

    browser.go("config/shop/app");
    browser.press("Compare environments");
    browser.fill("[name=to]", "prod");
    browser.press("Compare");
    browser.wait_for_text("4 settings differ, and 1 is the same.");
    assert!(!browser.texts("main")[0].contains("hunter2"));
    let printed = run_suggested(&mut browser, &cli).await.text();
    let names = printed.lines().filter_map(|line| line.strip_prefix(['+', '~', '-']));
    assert_eq!(browser.texts(".value header strong"), Vec::from_iter(names.map(str::trim)));

    for step in [1, 2] {
        browser.go(&format!("config/shop/app/{step}/back"));
        browser.press("Roll back");
        browser.press("Roll back");
        browser.wait_for_text(&format!("Rolled app back to step {step}. Recorded as step"));
        assert_eq!(cli.expect(0, "get app/password").await.text(), "hunter2");
    }
    assert_eq!(browser.errors(), [] as [Value; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium"]
async fn flags_have_their_names_values_and_history() {
    let mut cluster = start_with_secrets().await;
    let mut browser = open_console(cluster.node(1).http, "flags");
    run_suggested(&mut browser, &cluster.cli()).await;
    cluster.expect(0, &["flag", "set", "banner", "Sale today"]).await;
    cluster
        .run_all(&[
            "flag set new-checkout true",
            "flag set max-items 50",
            "flag set max-items 9007199254740993 -m more",
            "config secret mark flags/partner",
            "flag set partner hunter2",
        ])
        .await;
    for text in ["new-checkout", "flags/new"] {
        search(&mut browser, text);
        assert_eq!(browser.texts(".flag h3"), ["new-checkout"]);
    }
    browser.go("flags/default/");
    browser.wait_for_text("partner");
    let listed = cluster.expect(0, "flag list -o json").await.lines();
    let names = Vec::from_iter(listed.iter().map(|flag| flag["flag"].as_str().unwrap()));
    assert_eq!(browser.texts(".flag h3"), names);
    assert_eq!(browser.texts(".flag dd"), ["\"Sale today\"", "true", "9007199254740993", "true"]);
    let text = browser.text();
    assert!(text.contains("(secret)") && !text.contains("invalid") && !text.contains("hunter2"));

    search(&mut browser, "max");
    browser.press("History");
    browser.wait_for_text("History of flags/max-items");
    let history = cluster.expect(0, "flag history max-items -o json").await.lines();
    let times = Vec::from_iter(history.iter().map(|version| version["time"].as_str().unwrap()));
    assert_eq!(browser.properties("tbody time", "dateTime"), times);
    assert_eq!(browser.texts("tbody dd"), ["9007199254740993", "50"]);
    assert_eq!(browser.errors(), [] as [Value; 0]);
}
