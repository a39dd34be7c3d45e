//! Nothing old looks current, and the Cluster page agrees with the command line about failures.

use serde_json::Value;

use super::{open_console, paste, run_suggested};
use crate::harness::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium"]
async fn old_data_is_cleared_or_marked_with_its_age() {
    let mut cluster = Cluster::start(1).await;
    cluster.run_all(&["put k earlier", "put k precious"]).await;
    let mut browser = open_console(cluster.node(1).http, "traffic");
    browser.wait_for_text("Traffic through node 1");
    run_suggested(&mut browser, &cluster.cli()).await;

    browser.go("key/default/k");
    browser.wait_for_text("precious");
    browser.evaluate("document.querySelector('.history li:last-child a').click()");
    browser.wait_for_text("This is the key as it was at");
    assert_eq!(browser.texts(".value pre"), ["earlier"]);
    let time = browser.properties(".lower time", "dateTime").remove(0);
    assert!(cluster.expect(0, "history k").await.text().contains(&format!("{time}\tearlier")));
    browser.go("key/nosuch/foo");
    browser.wait_for_text("nosuch");
    assert!(browser.texts("main > *").len() == 1 && !browser.text().contains("precious"));

    // A split during another page's visit is no event of this one.
    browser.go("ranges");
    browser.wait_for_text("All ranges");
    browser.go("keys");
    cluster.expect(0, "range split m").await;
    browser.go("ranges");
    browser.wait_for_text("m to the end");
    assert!(!browser.text().contains("was created"));

    browser.go("");
    browser.wait_for_text("Availability by level");
    cluster.node(1).signal("STOP");
    browser.wait_for_text("The node is not responding. This page shows data from");
    assert_eq!(browser.texts("main.old").len(), 1);
    browser.go("keys");
    browser.wait_for_text("The node is not responding.");
    assert_eq!(browser.texts("main > *"), ["The node is not responding."]);
    cluster.node(1).signal("CONT");
    browser.wait_for_text("precious");
    assert!(browser.texts("main.old").is_empty() && !browser.text().contains("not responding"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium"]
async fn losses_and_leaders_are_those_of_the_command_line() {
    let zone = |id| vec![format!("--zone={}", if id == 3 { "b" } else { "a" })];
    let mut cluster = Cluster::empty().bootstrap(3, zone).await;
    let mut browser = open_console(cluster.node(1).http, "");
    browser.wait_for_text("Any one node may fail.");
    let table = "[aria-label='Levels and zones']";
    let levels = browser.properties(&format!("{table} [scope=row]"), "firstChild.data");
    for (column, name) in [(3, "a"), (4, "b")] {
        let line = format!("explain --if-down {name} -o json");
        let predicted = cluster.expect(0, &line).await.json()["sides"][0]["levels"].take();
        let shown = browser.texts(&format!("{table} td:nth-child({column}) .unseen"));
        // The rows are the reads, the writes and the catalog. Each group starts with `linearizable`.
        let mut operations = ["read", "write"].into_iter();
        let mut operation = None;
        for (level, shown) in levels.iter().zip(&shown) {
            if level == "linearizable" {
                operation = operations.next();
            }
            let Some(operation) = operation else { break };
            let mut all = predicted.as_array().unwrap().iter();
            let share = &all.find(|it| it["level"] == **level).unwrap()[operation]["served"];
            assert_eq!(shown == "served", *share == 1.0, "{operation} at {level} without {name}");
        }
        assert_eq!(shown[0], if name == "a" { "refused" } else { "served" });
    }

    cluster.expect(0, "flag set dark true").await;
    cluster.wait_for_replicas("flags/dark").await;
    cluster.node(3).kill();
    cluster.node(2).kill();
    browser.wait_for_text("network partition");
    let remedies = browser.texts(".command code");
    browser.go("ranges");
    browser.wait_until("range without a leader", |browser| {
        let leaders = browser.texts("td .leader");
        !leaders.is_empty() && leaders.iter().all(|leader| leader.trim() == "none")
    });

    browser.go("flags");
    browser.press("Disable");
    browser.press("Disable");
    browser.wait_for_text("Failed to disable flag dark:");
    browser.wait_for_text("No change was made.");
    let is_script_error = |error: &&Value| error.get("exceptionDetails").is_some();
    assert_eq!(browser.errors().iter().find(is_script_error), None);

    // The remedy for a partition asks the other nodes, so they must run.
    cluster.restart(&[2, 3]).await;
    assert!(!remedies.is_empty());
    for line in remedies {
        let output = paste(&cluster.cli(), &line, b"").await;
        assert_eq!(output.code, 0, "{line}: {output:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium"]
async fn the_remedy_for_a_lost_node_works() {
    let mut cluster = Cluster::start(3).await;
    cluster.node(3).kill();
    let mut browser = open_console(cluster.node(1).http, "");
    browser.wait_for_text("quorate node replace 3");
    let remedies = browser.texts(".command code");
    cluster.join_and_wait(4).await;
    let replace = remedies.iter().find(|line| line.contains("node replace")).unwrap();
    let output = paste(&cluster.cli(), replace, b"").await;
    assert_eq!(output.code, 0, "{output:?}");
    browser.wait_for_text("Any one node may fail.");
}
