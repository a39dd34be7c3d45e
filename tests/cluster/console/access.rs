//! Signing in and out, and what a user of one prefix sees and is offered.

use std::path::Path;

use serde_json::json;

use super::{apply, open_console, paste, put_siblings};
use crate::browser::Browser;
use crate::chromium::chromium;
use crate::cli::expect_success;
use crate::files::write;
use crate::harness::Cluster;
use crate::permissions::start_secure;

fn sign_in(browser: &mut Browser, token: &str) {
    browser.fill("[name=token]", token);
    browser.press("Sign in");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium"]
async fn a_user_signs_in_lands_on_their_prefix_and_is_offered_only_what_they_may_do() {
    let cluster = Cluster::empty();
    let keys =
        write(cluster.dir(), "jwks.json", include_str!("../../../gateway/tests/jwt/keys.json"));
    let options = |_| vec![format!("--jwt-keys={keys}"), "--jwt-issuer=issuer".to_owned()];
    let mut cluster = cluster.bootstrap(1, options).await;
    let jwt = include_str!("../../../gateway/tests/jwt/tokens.txt").lines().next().unwrap();
    let client = cluster.client();
    for (prefix, value) in [("app", b"1"), ("app", b"2"), ("other", b"1")] {
        apply(&client, prefix, &[("pool", &value[..])]).await;
    }
    put_siblings(&client, "app/title", "linearizable").await;
    cluster
        .run_all(&[
            "flag set dark true --prefix app/flags/",
            "role add reader",
            "role grant reader --prefix app/ read",
            "user add app --role reader",
            "user add nobody",
            "user add ada --role root",
        ])
        .await;
    let set = cluster.run_with_stdin("user passwd ada --password-file -", b"secret\n").await;
    assert_eq!(set.code, 0, "{set:?}");
    let nobody = cluster.expect(0, "token create nobody").await.text();
    let ada = cluster.cli().with_token(&cluster.expect(0, "token create ada").await.text());
    ada.expect(0, "auth enable").await;

    let mut browser = open_console(cluster.node(1).http, "keys");
    for invalid in [format!("“{nobody}”"), "wrong".to_owned()] {
        sign_in(&mut browser, &invalid);
        browser.reload();
        browser.wait_for_text("the access token is not valid");
    }
    sign_in(&mut browser, &nobody);
    browser.wait_for_text("You may not read any keyspace");
    browser.wait_for_text("Signed in as nobody");
    browser.press("Sign out");

    sign_in(&mut browser, jwt);
    browser.wait_for_text("Signed in as app");
    browser.wait_for_text("app/pool");
    browser.go("config");
    browser.wait_for_text("Prefixes with steps");
    assert_eq!(browser.texts(".folders a"), ["app/"]);
    let pages_with_actions = [
        ("config/default/app/1/back", "Changes from rolling back"),
        ("flags/default/app%2Fflags%2F", "History"),
        ("key/default/app%2Ftitle", "2 concurrent values"),
    ];
    for (page, text) in pages_with_actions {
        browser.go(page);
        browser.wait_for_text(text);
        assert!(browser.texts("[data-subject], .command").is_empty(), "{page}");
    }

    // The advice grants the prefix, and no more.
    browser.go("keys/default/other%2F");
    browser.wait_for_text("--prefix other/ read`");
    let refusal = browser.texts(".lower").remove(0);
    let advice = refusal.rsplit('`').nth(1).unwrap().replace("ROLE", "reader");
    assert_eq!(paste(&ada, &advice, b"").await.code, 0, "{advice}");
    browser.wait_for_text("other/pool");
    browser.go("keys");
    browser.wait_for_text("you may read:");
    assert_eq!(browser.texts(".folders a"), ["app/", "other/"]);

    // `script` provides the terminal on which the command asks for the password.
    browser.press("Sign out");
    browser.fill("[aria-label='User name']", "ada");
    let typing = "until grep -qs Password screen; do sleep 0.1; done; echo secret";
    let line = format!("({typing}) | script -qefc '{}' screen", browser.texts(".command code")[0]);
    let printed = paste(&cluster.cli().in_dir(cluster.dir()), &line, b"").await.text();
    sign_in(&mut browser, printed.split_whitespace().last().unwrap());
    browser.wait_for_text("Signed in as ada");
    for (page, _) in pages_with_actions {
        browser.go(page);
        browser.wait_until("action", |browser| !browser.texts("[data-subject]").is_empty());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium, openssl and pk12util"]
async fn an_imported_client_certificate_signs_its_user_in() {
    let mut dev = start_secure().await;
    let (user, http) = (&dev.ready["user"], &dev.ready["nodes"][0]["http"]);
    let user = user.as_str().unwrap().to_owned();
    let origin = format!("https://{}", http.as_str().unwrap().trim_start_matches("https://"));
    let home = tempfile::tempdir().unwrap();
    let (ca, database) = (dev.ca(), "sql:.pki/nssdb");
    let client = ca.parent().map(Path::display).map(|dir| format!("{dir}/client.{user}")).unwrap();
    let mut import = dev.in_dir(home.path()).program("sh");
    import.arg("-ec").arg(format!(
        "openssl pkcs12 -export -in {client}.crt -inkey {client}.key -out user.p12 -passout pass:x
        mkdir -p .pki/nssdb
        certutil -d {database} -N --empty-password
        certutil -d {database} -A -n ca -t C,, -i {}
        pk12util -d {database} -i user.p12 -W x",
        ca.display()
    ));
    expect_success(import).await;
    // A headless browser cannot ask which certificate to present.
    let choice = json!({format!("{origin},*"): {"setting": {"filters": [{}]}}});
    let settings = json!({"exceptions": {"auto_select_certificate": choice}});
    let preferences = json!({"profile": {"content_settings": settings}});
    write(home.path(), "Default/Preferences", preferences.to_string());

    let mut browser = Browser::start_in(&chromium(), home);
    browser.open(&format!("{origin}/"));
    browser.wait_for_text(&format!("Signed in as {user}, by certificate"));
    browser.wait_for_text("Availability by level");
    drop(browser);
    dev.stop().await;
}
