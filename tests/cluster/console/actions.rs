//! An action is confirmed, pending, and then reported with its subject and its effect. A second click does nothing.

use super::{open_console, put_siblings};
use crate::harness::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium"]
async fn an_action_is_confirmed_pending_and_reported_once() {
    let mut cluster = Cluster::start(1).await;
    cluster.expect(0, "flag set dark true").await;
    put_siblings(&cluster.client(), "k", "linearizable").await;
    let mut browser = open_console(cluster.node(1).http, "key/default/k");
    browser.double_click("Keep this one");
    browser.wait_for_text("Keep value 1 of k, and drop 1 other value?");
    browser.double_click("Keep this one");
    browser.wait_for_text("Kept value 1 of k. The other values were discarded.");
    assert_eq!(cluster.expect(0, "get k").await.text(), "first");

    browser.go("flags");
    browser.press("Disable");
    cluster.node(1).signal("STOP");
    browser.press("Disable");
    assert_eq!(browser.texts("#outcome"), ["Trying to disable flag dark …"]);
    browser.evaluate("document.querySelector('[data-subject]').click()");
    assert!(browser.texts("dialog[open]").is_empty());
    cluster.node(1).signal("CONT");
    browser.wait_for_text("Disabled flag dark. Applications now use their own default.");
    assert_eq!(cluster.expect(0, "flag history dark -o json").await.lines().len(), 2);

    // The confirmation is for the flag as it was when the button was pressed.
    browser.press("Enable");
    cluster.expect(0, "flag set dark false").await;
    browser.wait_until("new value", |browser| browser.texts(".flag dd") == ["false"]);
    browser.press("Enable");
    browser.wait_for_text("Failed to enable flag dark: The flag has changed");
    browser.wait_for_text("No change was made.");
    assert_eq!(cluster.expect(0, "flag history dark -o json").await.lines().len(), 3);
}
