//! Managing users and roles on a `quorate dev --secure` cluster, and their persistence across restarts.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Child;

use crate::harness::{
    Cluster, CommandOutput, READY_TIMEOUT, quorate_command, run_to_completion, signal, wait_until,
};

/// A running `quorate dev` cluster and its connection details.
pub struct DevCluster {
    child: Child,
    pub ready: Value,
}

impl DevCluster {
    pub async fn start(dir: &Path, arguments: &[&str]) -> DevCluster {
        let ready = dir.join("ready.json");
        let mut dev = quorate_command();
        dev.args(["dev", "--nodes", "1", "--port", "0", "--dir"])
            .arg(dir.join("data"))
            .arg("--ready-file")
            .arg(&ready)
            .args(arguments)
            .stdout(std::process::Stdio::null());
        let mut child = dev.spawn().unwrap();
        wait_until("the ready file", READY_TIMEOUT, async || {
            assert_eq!(child.try_wait().unwrap(), None, "dev exited early");
            ready.exists()
        })
        .await;
        let ready = serde_json::from_slice(&std::fs::read(&ready).unwrap()).unwrap();
        DevCluster { child, ready }
    }

    /// Prepares a command as the initial user, or as the token's user if a token is given.
    pub fn command(&self, token: Option<&str>, line: &str) -> tokio::process::Command {
        let text = |name: &str| self.ready[name].as_str().unwrap();
        let mut command = quorate_command();
        command
            .env("QUORATE_CERTS_DIR", text("certs"))
            .env("QUORATE_USER", text("user"))
            .env(
                "QUORATE_ENDPOINTS",
                self.ready["endpoints"][0].as_str().unwrap(),
            )
            .args(line.split(' '));
        if let Some(token) = token {
            command.env("QUORATE_ACCESS_TOKEN", token);
        }
        command
    }

    async fn run(&self, token: Option<&str>, line: &str, stdin: &str) -> CommandOutput {
        run_to_completion(self.command(token, line), stdin.as_bytes()).await
    }

    /// Runs a command with only the CA certificate and no client certificate.
    async fn run_without_certificate(
        &self,
        token: Option<&str>,
        line: &str,
        stdin: &str,
    ) -> CommandOutput {
        let certs = Path::new(self.ready["certs"].as_str().unwrap());
        let bare = tempfile::tempdir().unwrap();
        std::fs::copy(certs.join("ca.crt"), bare.path().join("ca.crt")).unwrap();
        let mut command = quorate_command();
        command
            .env("QUORATE_CERTS_DIR", bare.path())
            .env(
                "QUORATE_ENDPOINTS",
                self.ready["endpoints"][0].as_str().unwrap(),
            )
            .args(line.split(' '));
        if let Some(token) = token {
            command.env("QUORATE_ACCESS_TOKEN", token);
        }
        run_to_completion(command, stdin.as_bytes()).await
    }

    pub async fn expect_success(&self, token: Option<&str>, line: &str) -> CommandOutput {
        let ran = self.run(token, line, "").await;
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        ran
    }

    async fn expect_failure(&self, token: Option<&str>, line: &str, expected: &str) {
        let ran = self.run(token, line, "").await;
        assert_ne!(ran.code, 0, "{line}: {ran:?}");
        assert!(ran.stderr.contains(expected), "{line}: {ran:?}");
    }

    pub async fn stop(mut self) {
        signal(self.child.id().unwrap(), "TERM");
        assert!(self.child.wait().await.unwrap().success());
    }
}

/// Later commands read the endpoints and credentials from the user's home directory.
async fn check_login_is_saved(dev: &DevCluster) {
    let home: TempDir = tempfile::tempdir().unwrap();
    let certs = home.path().join("certs");
    std::fs::create_dir(&certs).unwrap();
    let ca = Path::new(dev.ready["certs"].as_str().unwrap()).join("ca.crt");
    std::fs::copy(ca, certs.join("ca.crt")).unwrap();
    let run = async |line: &str, stdin: &str| {
        let mut command = quorate_command();
        command.env("HOME", home.path()).args(line.split(' '));
        run_to_completion(command, stdin.as_bytes()).await
    };
    let endpoint = dev.ready["endpoints"][0].as_str().unwrap();
    let login = format!(
        "login bob --context-name here --endpoints {endpoint} --certs-dir {} --password-file -",
        certs.display()
    );
    let saved = run(&login, "secret\n").await;
    assert_eq!(saved.code, 0, "{saved:?}");
    assert!(saved.text().contains("as bob, until"), "{saved:?}");
    let file = home.path().join(".quorate/contexts.json");
    let mode = std::fs::metadata(&file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let status = run("auth status -o json", "").await.json();
    assert_eq!(status, json!({"enabled": true, "user": "bob"}));
    // Explicit flags take precedence, and the saved session is not sent to endpoints given that way.
    let elsewhere = format!(
        "auth status -o json --endpoints {endpoint} --certs-dir {}",
        certs.display()
    );
    let anonymous = run(&elsewhere, "").await;
    assert!(
        anonymous.stderr.contains("authentication required"),
        "{anonymous:?}"
    );
    let unknown = run("get app/k --context-name there", "").await;
    assert_eq!(unknown.code, 3, "{unknown:?}");
    assert!(
        unknown.stderr.contains("available contexts: here"),
        "{unknown:?}"
    );
    // The context name is enough to log in again, whatever the state of the previous session.
    let again = "login bob --context-name here --password-file -";
    assert_eq!(run(again, "secret\n").await.code, 0);
    assert_eq!(run("context remove here", "").await.code, 0);
    let none = run("context list -o json", "").await.json();
    assert_eq!(none, json!({"contexts": []}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saved_context_survives_loss_of_login_node() {
    let mut cluster = Cluster::start(3).await;
    cluster.expect(0, &["put", "k", "v"]).await;
    let home: TempDir = tempfile::tempdir().unwrap();
    let run = async |line: String| {
        let mut command = quorate_command();
        command.env("HOME", home.path()).args(line.split(' '));
        run_to_completion(command, b"").await
    };
    let login_endpoint = cluster.node(1).listen;
    wait_until("all nodes to be saved", READY_TIMEOUT, async || {
        let saved = run(format!("login --endpoints {login_endpoint} -o json")).await;
        assert_eq!(saved.code, 0, "{saved:?}");
        saved.json()["endpoints"].as_array().map(Vec::len) == Some(3)
    })
    .await;
    cluster.node(1).kill();
    let got = run("get k --timeout 20s".to_owned()).await;
    assert_eq!(got.text(), "v", "{got:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_do_what_their_roles_allow() {
    let dir: TempDir = tempfile::tempdir().unwrap();
    let dev = DevCluster::start(dir.path(), &["--secure"]).await;
    let status = dev.expect_success(None, "auth status -o json").await.json();
    assert_eq!(status, json!({"enabled": true, "user": "admin"}));
    for line in [
        "role add app",
        "role grant app --prefix app/ read,write",
        "user add bob --role app",
        "put app/k v",
        "put other v",
    ] {
        dev.expect_success(None, line).await;
    }
    let described = dev
        .expect_success(None, "role describe app -o json")
        .await
        .json();
    let grant = json!({"keyspace": "default", "prefix": "app/", "permissions": ["read", "write"]});
    assert_eq!(described, json!({"name": "app", "grants": [grant]}));

    let token = dev
        .expect_success(None, "token create bob --label test")
        .await
        .text();
    let bob = Some(&*token);
    assert_eq!(dev.expect_success(bob, "get app/k").await.text(), "v");
    dev.expect_success(bob, "scan app/").await;
    dev.expect_failure(
        bob,
        "get other",
        "user `bob` has no read permission for key `other`",
    )
    .await;
    dev.expect_failure(bob, "scan", "all keys").await;
    dev.expect_failure(bob, "user add eve", "admin").await;
    dev.expect_failure(bob, "token create", "admin").await;
    dev.expect_failure(None, "user remove admin", "no user would be left")
        .await;

    let set = dev
        .run(None, "user passwd bob --password-file -", "secret\n")
        .await;
    assert_eq!(set.code, 0, "{set:?}");
    let session = dev
        .run_without_certificate(None, "login bob --print --password-file -", "secret\n")
        .await;
    assert_eq!(session.code, 0, "{session:?}");
    dev.expect_success(Some(&session.text()), "put app/k w")
        .await;
    let wrong = dev
        .run(None, "login bob --password-file -", "other\n")
        .await;
    assert!(
        wrong.stderr.contains("invalid user name or password"),
        "{wrong:?}"
    );

    let history = dev
        .expect_success(None, "history app/k --authors")
        .await
        .text();
    let authors: Vec<_> = history
        .lines()
        .map(|line| line.split('\t').nth(2))
        .collect();
    assert_eq!(authors, [Some("bob"), Some("admin")]);
    dev.expect_success(None, "user limit bob --requests-per-second 5000")
        .await;
    dev.expect_success(None, "user limit bob --requests-in-flight 50")
        .await;
    let shown = dev
        .expect_success(None, "user get bob -o json --receipt")
        .await
        .json();
    assert_eq!(
        shown["limits"],
        json!({"requests_per_second": 5000, "requests_in_flight": 50})
    );
    assert_eq!(shown["receipt"]["catalog_age_ms"], 0);

    check_login_is_saved(&dev).await;

    let tokens = dev.expect_success(None, "token list -o json").await.json();
    let id = tokens["tokens"][0]["id"].as_str().unwrap().to_owned();
    dev.stop().await;

    // A cluster that was started with `--secure` stays secure: without certificates, no client could connect.
    let dev = DevCluster::start(dir.path(), &[]).await;
    assert_eq!(dev.expect_success(bob, "get app/k").await.text(), "w");
    dev.expect_success(None, &format!("token revoke {id}"))
        .await;
    dev.expect_failure(bob, "get app/k", "the access token is not valid")
        .await;
    let session = Some(session.text());
    let bare = dev
        .run_without_certificate(session.as_deref(), "get app/k", "")
        .await;
    assert_eq!(bare.text(), "w", "{bare:?}");
    let anonymous = dev.run_without_certificate(None, "get app/k", "").await;
    assert!(
        anonymous.stderr.contains("authentication required"),
        "{anonymous:?}"
    );
    dev.expect_success(None, "auth disable").await;
    // With authentication disabled, clients need a certificate to connect.
    let anonymous = dev
        .run_without_certificate(None, "get app/k --timeout 1s", "")
        .await;
    assert!(anonymous.stderr.contains("certificate"), "{anonymous:?}");
    dev.expect_success(None, "user remove admin").await;
    dev.expect_failure(None, "auth enable", "quorate user add NAME --role root")
        .await;
    dev.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jwt_is_accepted_while_its_key_is_in_the_file() {
    let keys = include_str!("../../gateway/tests/jwt/keys.json");
    let tokens: Vec<&str> = include_str!("../../gateway/tests/jwt/tokens.txt")
        .lines()
        .collect();
    let (rsa_token, curve_token) = (tokens[0], tokens[8]);
    let dir: TempDir = tempfile::tempdir().unwrap();
    let file = dir.path().join("jwks.json");
    std::fs::write(&file, keys).unwrap();
    let mut cluster = Cluster::start_with(
        1,
        &[
            format!("--jwt-keys={}", file.display()),
            "--jwt-issuer=issuer".to_owned(),
        ],
    )
    .await;
    let run = async |cluster: &Cluster, token: &str, line: &str| {
        let mut command = cluster.command();
        command
            .env("QUORATE_ACCESS_TOKEN", token)
            .args(line.split(' '));
        run_to_completion(command, b"").await
    };
    wait_until("the first user", READY_TIMEOUT, async || {
        cluster
            .run(&["user", "create", "app", "--role", "root"])
            .await
            .code
            == 0
    })
    .await;
    assert_eq!(run(&cluster, rsa_token, "auth enable").await.code, 0);

    std::fs::write(&file, "{").unwrap();
    wait_until("the log message", READY_TIMEOUT, async || {
        cluster
            .node(1)
            .log_tail()
            .contains("keeping the previous ones")
    })
    .await;
    assert_eq!(run(&cluster, rsa_token, "put k v").await.code, 0);

    std::fs::write(&file, keys.replace("RSA", "other")).unwrap();
    wait_until("the key to be gone", READY_TIMEOUT, async || {
        run(&cluster, rsa_token, "get k")
            .await
            .stderr
            .contains("no key in --jwt-keys")
    })
    .await;
    assert_eq!(run(&cluster, curve_token, "get k").await.text(), "v");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_preserves_authors_and_permissions() {
    let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let backups = old.path().join("backups").display().to_string();
    let dev = DevCluster::start(old.path(), &["--secure"]).await;
    for line in [
        "role add app",
        "role grant app read,write",
        "user add ada --role app",
        "put k 1",
    ] {
        dev.expect_success(None, line).await;
    }
    let token = dev.expect_success(None, "token create ada").await.text();
    let ada = Some(&*token);
    dev.expect_success(ada, "delete k").await;
    for line in [
        "role add guest",
        "role grant guest --prefix guest/ read,write",
        "user add eve --role guest",
        "role add jobs",
        "role grant jobs --prefix jobs/ read,write",
        "user add bob --role jobs",
    ] {
        dev.expect_success(None, line).await;
    }
    let bob = dev.expect_success(None, "token create bob").await.text();
    let eve = dev.expect_success(None, "token create eve").await.text();
    dev.expect_success(Some(&bob), "lease grant 3600 --id 7")
        .await;
    dev.expect_success(ada, "put k 2 --level eventual:one")
        .await;
    dev.expect_failure(
        ada,
        &format!("backup create {backups}"),
        "grant ROLE --all-keyspaces read",
    )
    .await;
    dev.expect_success(None, "role grant app --all-keyspaces read")
        .await;
    let partial = dev
        .expect_success(ada, &format!("backup create {backups}-ada"))
        .await;
    assert!(
        partial.stderr.contains("not included: users"),
        "{partial:?}"
    );
    dev.expect_success(None, &format!("backup create {backups}"))
        .await;
    let history = dev.expect_success(ada, "history k --authors").await.text();
    assert_eq!(history.matches("ada").count(), 2, "{history}");
    dev.stop().await;

    let dev = DevCluster::start(new.path(), &["--secure"]).await;
    // This user gets the ID that the other author had in the old cluster.
    dev.expect_success(None, "user add first").await;
    dev.expect_success(None, &format!("backup restore {backups}"))
        .await;
    assert_eq!(
        dev.expect_success(ada, "history k --authors").await.text(),
        history
    );
    // The lease still has its owner.
    dev.expect_failure(Some(&eve), "put guest/1 v --lease 7", "lease")
        .await;
    dev.expect_success(Some(&bob), "put jobs/1 v --lease 7")
        .await;
    dev.stop().await;
}
