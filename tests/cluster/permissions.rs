//! Managing users and roles on a `quorate dev --secure` cluster, and their persistence across restarts.

use std::os::unix::fs::PermissionsExt;

use serde_json::json;
use tempfile::TempDir;

use crate::cli::Cli;
use crate::dev::Dev;
use crate::files::write;
use crate::harness::{Cluster, READY_TIMEOUT, wait_until};

/// Starts one node with TLS and authentication.
pub async fn start_secure() -> Dev {
    Dev::start("--nodes 1 --secure").await
}

/// Returns a shell with only the CA certificate and no client certificate.
fn without_certificate(dev: &Dev) -> Cli {
    let ca = std::fs::read(dev.ca()).unwrap();
    write(dev.dir.path(), "bare/ca.crt", ca);
    let cli = Cli::default().env("QUORATE_CERTS_DIR", dev.dir.path().join("bare"));
    cli.env("QUORATE_ENDPOINTS", &dev.endpoints[0])
}

/// Later commands read the endpoints and credentials from the user's home directory.
async fn check_login_is_saved(dev: &Dev) {
    let home: TempDir = tempfile::tempdir().unwrap();
    let certs = home.path().join("certs");
    std::fs::create_dir(&certs).unwrap();
    std::fs::copy(dev.ca(), certs.join("ca.crt")).unwrap();
    let cli = Cli::default().env("HOME", home.path());
    let endpoint = &dev.endpoints[0];
    let login = format!(
        "login bob --context-name here --endpoints {endpoint} --certs-dir {} --password-file -",
        certs.display()
    );
    let saved = cli.run_with_stdin(&login, b"secret\n").await;
    assert_eq!(saved.code, 0, "{saved:?}");
    assert!(saved.text().contains("as bob, until"), "{saved:?}");
    let file = home.path().join(".quorate/contexts.json");
    let mode = std::fs::metadata(&file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let status = cli.run("auth status -o json").await.json();
    assert_eq!(status, json!({"enabled": true, "user": "bob"}));
    // Explicit flags take precedence, and the saved session is not sent to endpoints given that way.
    let elsewhere =
        format!("auth status -o json --endpoints {endpoint} --certs-dir {}", certs.display());
    let anonymous = cli.run(&elsewhere).await;
    assert!(anonymous.stderr.contains("authentication required"), "{anonymous:?}");
    let unknown = cli.run("get app/k --context-name there").await;
    assert_eq!(unknown.code, 3, "{unknown:?}");
    assert!(unknown.stderr.contains("available contexts: here"), "{unknown:?}");
    // The context name is enough to log in again, whatever the state of the previous session.
    let again = "login bob --context-name here --password-file -";
    assert_eq!(cli.run_with_stdin(again, b"secret\n").await.code, 0);
    assert_eq!(cli.run("context remove here").await.code, 0);
    let none = cli.run("context list -o json").await.json();
    assert_eq!(none, json!({"contexts": []}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saved_context_survives_loss_of_login_node() {
    let mut cluster = Cluster::start(3).await;
    cluster.expect(0, "put k v").await;
    let home: TempDir = tempfile::tempdir().unwrap();
    let cli = Cli::default().env("HOME", home.path());
    let login_endpoint = cluster.node(1).listen;
    wait_until("all nodes to be saved", READY_TIMEOUT, async || {
        let saved = cli.run(&format!("login --endpoints {login_endpoint} -o json")).await;
        assert_eq!(saved.code, 0, "{saved:?}");
        saved.json()["endpoints"].as_array().map(Vec::len) == Some(3)
    })
    .await;
    cluster.node(1).kill();
    let got = cli.run("get k").await;
    assert_eq!(got.text(), "v", "{got:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_do_what_their_roles_allow() {
    let mut dev = start_secure().await;
    let status = dev.expect(0, "auth status -o json").await.json();
    assert_eq!(status, json!({"enabled": true, "user": "admin"}));
    for line in [
        "role add app",
        "role grant app --prefix app/ read,write",
        "user add bob --role app",
        "put app/k v",
        "put other v",
    ] {
        dev.expect(0, line).await;
    }
    let described = dev.expect(0, "role describe app -o json").await.json();
    let grant = json!({"keyspace": "default", "prefix": "app/", "permissions": ["read", "write"]});
    assert_eq!(described, json!({"name": "app", "grants": [grant]}));

    let token = dev.expect(0, "token create bob --label test").await.text();
    let bob = dev.with_token(&token);
    assert_eq!(bob.expect(0, "get app/k").await.text(), "v");
    bob.expect(0, "scan app/").await;
    bob.expect_failure("get other", "user `bob` has no read permission for key `other`").await;
    bob.expect_failure("scan", "all keys").await;
    bob.expect_failure("user add eve", "admin").await;
    bob.expect_failure("token create", "admin").await;
    dev.expect_failure("user remove admin", "no user would be left").await;
    check_layers_need_only_their_own_grants(&dev, &bob).await;

    let set = dev.run_with_stdin("user passwd bob --password-file -", b"secret\n").await;
    assert_eq!(set.code, 0, "{set:?}");
    let session = without_certificate(&dev)
        .run_with_stdin("login bob --print --password-file -", b"secret\n")
        .await;
    assert_eq!(session.code, 0, "{session:?}");
    dev.with_token(&session.text()).expect(0, "put app/k w").await;
    let wrong = dev.run_with_stdin("login bob --password-file -", b"other\n").await;
    assert!(wrong.stderr.contains("invalid user name or password"), "{wrong:?}");

    let history = dev.expect(0, "history app/k --authors").await.text();
    let authors: Vec<_> = history.lines().map(|line| line.split('\t').nth(2)).collect();
    assert_eq!(authors, [Some("bob"), Some("admin")]);
    dev.expect(0, "user limit bob --requests-per-second 5000").await;
    dev.expect(0, "user limit bob --requests-in-flight 50").await;
    let shown = dev.expect(0, "user get bob -o json --receipt").await.json();
    assert_eq!(shown["limits"], json!({"requests_per_second": 5000, "requests_in_flight": 50}));
    assert_eq!(shown["receipt"]["catalog_age_ms"], 0);

    check_login_is_saved(&dev).await;

    let tokens = dev.expect(0, "token list -o json").await.json();
    let id = tokens["tokens"][0]["id"].as_str().unwrap().to_owned();
    dev.stop().await;

    // A cluster that was started with `--secure` stays secure: without certificates, no client could connect.
    let mut dev = Dev::start_in(dev.dir.clone(), "--nodes 1 --port 0").await;
    let (bob, bare) = (dev.with_token(&token), without_certificate(&dev));
    assert_eq!(bob.expect(0, "get app/k").await.text(), "w");
    dev.expect(0, &format!("token revoke {id}")).await;
    bob.expect_failure("get app/k", "the access token is not valid").await;
    let got = bare.with_token(&session.text()).run("get app/k").await;
    assert_eq!(got.text(), "w", "{got:?}");
    let anonymous = bare.run("get app/k").await;
    assert!(anonymous.stderr.contains("authentication required"), "{anonymous:?}");
    dev.expect(0, "auth disable").await;
    // With authentication disabled, clients need a certificate to connect.
    let anonymous = bare.run("get app/k --timeout 1s").await;
    assert!(anonymous.stderr.contains("certificate"), "{anonymous:?}");
    dev.expect(0, "user remove admin").await;
    dev.expect_failure("auth enable", "quorate user add NAME --role root").await;
    dev.stop().await;
}

/// `bob` has the role `app`.
async fn check_layers_need_only_their_own_grants(admin: &Cli, bob: &Cli) {
    admin
        .run_all(&[
            "put h/base/db local",
            "put h/stg/db stage",
            "put h/prod/db hidden",
            "role grant app --prefix h/base/ read",
            "role grant app --prefix h/stg/ read",
        ])
        .await;
    assert_eq!(bob.expect(0, "config show h --layers base,stg").await.text(), "db = stage");
    bob.expect(4, "config diff h --layers base --to-layers base,stg --exit-code").await;
    bob.expect_failure("config show h --layers base,prod", "--prefix h/prod/ read").await;
    for line in ["config show h", "config history h"] {
        let refused = bob.expect_failure(line, "--prefix h/ read").await;
        assert!(!refused.stderr.contains(".quorate/"), "{refused:?}");
    }
    admin.expect(0, "role grant app --prefix h/ read").await;
    bob.expect(0, "config show h").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jwt_is_accepted_while_its_key_is_in_the_file() {
    let keys = include_str!("../../gateway/tests/jwt/keys.json");
    let tokens: Vec<&str> = include_str!("../../gateway/tests/jwt/tokens.txt").lines().collect();
    let (rsa_token, curve_token) = (tokens[0], tokens[8]);
    let dir: TempDir = tempfile::tempdir().unwrap();
    let file = dir.path().join("jwks.json");
    std::fs::write(&file, keys).unwrap();
    let mut cluster = Cluster::start_with(
        1,
        &[format!("--jwt-keys={}", file.display()), "--jwt-issuer=issuer".to_owned()],
    )
    .await;
    let [rsa, curve] = [rsa_token, curve_token].map(|it| cluster.cli().with_token(it));
    cluster.wait_for_success("user create app --role root").await;
    assert_eq!(rsa.run("auth enable").await.code, 0);

    std::fs::write(&file, "{").unwrap();
    cluster.wait_for_log(1, "keeping the previous ones").await;
    assert_eq!(rsa.run("put k v").await.code, 0);

    std::fs::write(&file, keys.replace("RSA", "other")).unwrap();
    wait_until("the key to be gone", READY_TIMEOUT, async || {
        rsa.run("get k").await.stderr.contains("no key in --jwt-keys")
    })
    .await;
    assert_eq!(curve.run("get k").await.text(), "v");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_preserves_authors_and_permissions() {
    let mut dev = start_secure().await;
    let backups = dev.dir.path().join("backups").display().to_string();
    for line in ["role add app", "role grant app read,write", "user add ada --role app", "put k 1"]
    {
        dev.expect(0, line).await;
    }
    let token = dev.expect(0, "token create ada").await.text();
    let ada = dev.with_token(&token);
    ada.expect(0, "delete k").await;
    for line in [
        "role add guest",
        "role grant guest --prefix guest/ read,write",
        "user add eve --role guest",
        "role add jobs",
        "role grant jobs --prefix jobs/ read,write",
        "user add bob --role jobs",
    ] {
        dev.expect(0, line).await;
    }
    let bob = dev.expect(0, "token create bob").await.text();
    let eve = dev.expect(0, "token create eve").await.text();
    dev.with_token(&bob).expect(0, "lease grant 3600 --id 7").await;
    ada.expect(0, "put k 2 --level eventual:one").await;
    ada.expect_failure(&format!("backup create {backups}"), "grant ROLE --all-keyspaces read")
        .await;
    dev.expect(0, "role grant app --all-keyspaces read").await;
    ada.expect_stderr(6, &format!("backup create {backups}-ada"), "not included: users").await;
    ada.expect(0, &format!("backup create {backups}-ada --allow-incomplete")).await;
    ada.expect_stderr(2, &format!("backup follow {backups}-ada"), "--allow-incomplete").await;
    dev.expect(0, &format!("backup create {backups}")).await;
    let history = ada.expect(0, "history k --authors").await.text();
    assert_eq!(history.matches("ada").count(), 2, "{history}");
    dev.stop().await;

    let mut dev = start_secure().await;
    let ada = dev.with_token(&token);
    // This user gets the ID that the other author had in the old cluster.
    dev.expect(0, "user add first").await;
    dev.expect(0, &format!("backup restore {backups}")).await;
    assert_eq!(ada.expect(0, "history k --authors").await.text(), history);
    // The lease still has its owner.
    dev.with_token(&eve).expect_failure("put guest/1 v --lease 7", "lease").await;
    dev.with_token(&bob).expect(0, "put jobs/1 v --lease 7").await;
    dev.stop().await;
}

/// Enables access control with the administrator `boss`, and returns that user's token.
async fn enable_with_token(cluster: &Cluster) -> String {
    cluster.expect(0, "user add boss --role root").await;
    let token = cluster.expect(0, "token create boss").await.text();
    cluster.cli().with_token(&token).expect(0, "auth enable").await;
    token
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_keeps_access_control_and_later_revocations() {
    let (source, target) = (Cluster::start(1).await, Cluster::start(1).await);
    let token = enable_with_token(&source).await;
    let (boss, dir) =
        (source.cli().with_token(&token), source.dir().join("b").display().to_string());
    boss.run_all(&[
        "keyspace create shop",
        "put shop/a 1 --keyspace shop",
        "role add shop",
        "role grant shop --keyspace shop --prefix shop/ read,write",
        "user add shop --role shop",
        "user add gone --role root",
    ])
    .await;
    let mut tokens = Vec::new();
    for user in ["shop", "shop", "gone"] {
        tokens.push(boss.expect(0, &format!("token create {user} -o json")).await.json());
    }
    let first = boss.expect(0, &format!("backup create {dir} -o json")).await.json();
    boss.run_all(&[
        &format!("token revoke {}", tokens[1]["id"].as_str().unwrap()),
        "role revoke shop --keyspace shop --prefix shop/ write",
        "user remove gone",
        &format!("backup create {dir}"),
    ])
    .await;

    let restore = format!("backup restore {dir} --at {}", first["revision"]);
    let part = format!("{restore} --keyspace shop=open");
    target.expect_stderr(2, &part, "--without-access-control").await;
    target.run_all(&[&format!("{part} --without-access-control"), "delete ready"]).await;
    assert_eq!(target.expect(0, "get shop/a --keyspace open").await.text(), "1");
    // An anonymous caller would be locked out.
    target.expect_stderr(6, &restore, "no keys were restored").await;
    target.expect(3, "keyspace show shop").await;
    let boss = target.cli().with_token(&token);
    boss.expect_stderr(0, &restore, "--with-revoked").await;

    let [shop, revoked, gone] = [0, 1, 2]
        .map(|at| target.keyspace("shop").with_token(tokens[at]["secret"].as_str().unwrap()));
    target.cli().expect_failure("get shop/a --keyspace shop", "authentication required").await;
    assert_eq!(shop.expect(0, "get shop/a").await.text(), "1");
    shop.expect_failure("put shop/a 2", "ROLE --keyspace shop --prefix shop/a write").await;
    for former in [revoked, gone] {
        former.expect_failure("get shop/a", "not valid").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn taking_access_away_names_the_nodes_that_lack_the_change() {
    let mut cluster = Cluster::start(3).await;
    let token = enable_with_token(&cluster).await;
    cluster.node(3).kill();
    let boss = cluster.cli().env("QUORATE_ENDPOINTS", &cluster.endpoints()[0]).with_token(&token);
    wait_until("a change by the majority", READY_TIMEOUT, async || {
        boss.run("user limit boss --requests-in-flight 99").await.code == 0
    })
    .await;
    boss.run_all(&["role add app", "user add ada --role app"]).await;
    boss.expect_stderr(6, "user remove ada --timeout 4s", "node 3 did not confirm").await;
    boss.expect(3, "user describe ada").await;
    boss.expect(0, "role remove app --no-wait").await;
}
