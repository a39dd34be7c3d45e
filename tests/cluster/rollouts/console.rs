//! The console shows a rollout as it progresses.

use super::{Fleet, apply};
use crate::browser::{Browser, PHONE_WIDTH};
use crate::chromium::chromium;
use crate::harness::Cluster;

const MARKUP: &str = "<img/src=x>";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs chromium"]
async fn console_shows_rollout_instances_and_drift() {
    let mut cluster = Cluster::start(1).await;
    let fleet = Fleet::start(&cluster, 3).await;
    let client = cluster.client();
    client.put(format!("app/{MARKUP}"), "1").await.unwrap();
    apply(
        &cluster,
        0,
        "version: bad",
        &format!("--stages 1,100% --bake 1h --detach --author ann -m {MARKUP}"),
    )
    .await;
    let mut browser = Browser::start(&chromium());
    browser.open(&format!("http://{}/#/config/default/app", cluster.node(1).http));
    for text in [
        "Stage 1 of 2, baking",
        "1 on rollout 1",
        "2 on step 1",
        "Drift from step 1",
        "config abort",
        "Staged changes",
        "+ bad",
        "By ann.",
    ] {
        browser.wait_for_text(text);
    }
    browser.screenshot("rollout-baking");
    let report = serde_json::json!({"detail": MARKUP}).to_string();
    client.put(".quorate/config/prefix/app/instance/<img src=x>", report).await.unwrap();
    fleet.crash_bad_version();
    for text in ["Rolled back in stage 1", "exited with code 3", &format!("failed: {MARKUP}")] {
        browser.wait_for_text(text);
    }
    browser.screenshot("rollout-rolled-back");
    browser.wait_for_text("Failed rollouts");
    apply(&cluster, 0, "version: new", "--stages 1 --bake 3690s --detach").await;
    browser.wait_for_text("+ new");
    browser.wait_for_text("Bake time: 3690s.");
    let api = crate::http_api::Api::of(&mut cluster, 1);
    for (action, words) in [
        ("roll-back?prefix=app&step=1", "Rollout 2 is running"),
        ("abort?prefix=app&id=1", "The rollout"),
    ] {
        let refused = api
            .send(&format!("POST /console/data/do/{action}"), &["quorate-console: 1"], b"")
            .await
            .text();
        assert!(refused.contains(words), "{refused}");
    }
    browser.press("Abort");
    browser.press("Abort");
    browser.wait_for_text("aborted by an operator");
    browser.wait_for_text("Aborted rollout 2 of app.");
    apply(&cluster, 0, "version: newer", "--stages 1 --bake 1h --detach").await;
    browser.wait_for_text("+ newer");
    crate::console::run_suggested(&mut browser, &cluster.cli()).await;
    browser.wait_for_text("aborted by an operator");
    assert_eq!(browser.evaluate("document.querySelectorAll('main img').length"), 0);
    assert!(browser.evaluate("document.documentElement.scrollWidth").as_u64() <= Some(PHONE_WIDTH));
    assert_eq!(browser.errors(), [] as [serde_json::Value; 0]);
}
