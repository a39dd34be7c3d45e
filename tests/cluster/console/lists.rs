//! Every list of the console leads to all of its items, in both directions.

use futures::future::join_all;
use serde_json::Value;

use super::{apply, open_console};
use crate::browser::Browser;
use crate::harness::Cluster;

/// Follows the links to the last page and back. Returns the text of the items, which must be the same both ways.
fn walk(browser: &mut Browser, items: &str) -> Vec<String> {
    let mut pages: [Vec<Vec<String>>; 2] = Default::default();
    for (label, pages) in ["Next", "Previous"].into_iter().zip(&mut pages) {
        loop {
            browser.wait_until(items, |browser| !browser.texts(items).is_empty());
            let page = browser.texts(items);
            pages.push(page.clone());
            if !browser.texts(".pager a").iter().any(|link| link == label) {
                break;
            }
            browser.press(label);
            browser.wait_until("another page", |browser| browser.texts(items) != page);
        }
    }
    let [forward, mut backward] = pages;
    backward.reverse();
    assert!(forward.len() > 1 && forward == backward, "{forward:?}\n{backward:?}");
    forward.concat()
}

/// A field of each line of a command's JSON output, as text.
async fn column(cluster: &Cluster, line: &str, field: &str) -> Vec<String> {
    let rows = cluster.expect(0, &format!("{line} -o json")).await.lines();
    rows.iter().map(|row| row[field].to_string().trim_matches('"').to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium"]
async fn lists_have_the_items_of_the_command_line_and_later_pages_are_current() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    let keys = Vec::from_iter((0..230).map(|number| format!("k{number:03}")));
    for value in ["old", "new"] {
        let settings = Vec::from_iter(keys.iter().map(|key| (key.as_str(), value.as_bytes())));
        apply(&client, "app", &settings).await;
    }
    let mut browser = open_console(cluster.node(1).http, "keys/default/app%2F");
    assert_eq!(walk(&mut browser, "tbody th a"), column(&cluster, "scan app/", "key").await);
    for page in ["config/default/app/2", "config/default/app/1/back"] {
        browser.go(page);
        assert_eq!(walk(&mut browser, ".value header strong"), keys);
    }

    browser.go("keys/default/app%2F");
    browser.press("Next");
    browser.wait_for_text("app/k199");
    cluster.run_all(&["put app/k150 changed", "delete app/k151"]).await;
    browser.reload();
    browser.wait_for_text("changed");
    assert!(!browser.text().contains("app/k151"));

    let names = Vec::from_iter((0..120).map(|number| format!("{number:03}/")));
    for put in join_all(names.iter().map(|name| client.put(format!("dirs/{name}k"), ""))).await {
        put.unwrap();
    }
    browser.go("keys/default/dirs%2F");
    assert_eq!(walk(&mut browser, ".folders a"), names);

    for version in 0..55 {
        apply(&client, "often", &[("k", version.to_string().as_bytes())]).await;
    }
    for (page, items, line, field) in [
        ("key/default/often%2Fk", ".history .stored", "history often/k", "value"),
        ("config/default/often", "tbody th a", "config history often", "step"),
        ("config/default/often%2Fk", "tbody .stored", "config history often/k", "value"),
    ] {
        browser.go(page);
        assert_eq!(walk(&mut browser, items), column(&cluster, line, field).await, "{page}");
    }
    assert_eq!(browser.errors(), [] as [Value; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium"]
async fn ranges_are_in_key_order_and_each_band_has_its_label() {
    let mut cluster = Cluster::start(1).await;
    cluster.expect(0, "keyspace create hashed --partitioning hash(11) --replication 1").await;
    cluster.run_all(&["range split m", "range split d"]).await;
    let mut browser = open_console(cluster.node(1).http, "ranges");
    browser.wait_for_text("All ranges");
    let listed = cluster.expect(0, "ranges --no-hash -o json").await.json();
    let ids = listed["ranges"].as_array().unwrap().iter().map(|range| range["id"].to_string());
    let ids = Vec::from_iter(ids);
    assert_eq!(browser.texts("[aria-label=Ranges] tbody th"), ids);
    assert_eq!(browser.texts(".heat span + svg").len(), ids.len());
    browser.go("ranges/default");
    browser.wait_for_text("Ranges of default");
    assert_eq!(browser.texts(".bounds"), ["the start to d", "d to m", "m to the end"]);

    let client = cluster.client();
    let load = tokio::spawn(async move { while client.get("e").await.is_ok() {} });
    browser.go("ranges");
    browser.wait_until("the busy band", |browser| {
        browser.texts(".heat span:has(+ svg rect[opacity='1'])") == ["default: d to m"]
    });
    load.abort();
}
