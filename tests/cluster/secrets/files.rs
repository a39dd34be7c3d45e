//! Secrets and settings on their way through documents, exports, imports and the history.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use tokio::process::Command;

use super::{SECRET, files_with, start};
use crate::cli::{BINARY, Cli, CommandOutput, expect_success};
use crate::harness::{Cluster, READY_TIMEOUT, wait_until};

/// Runs commands in a directory that [`files_with`] skips.
pub(super) struct Shell {
    cli: Cli,
    dir: PathBuf,
}

impl Shell {
    pub(super) fn new(cluster: &Cluster) -> Self {
        let dir = cluster.dir().join("reader");
        std::fs::create_dir(&dir).unwrap();
        let cli = cluster.cli().in_dir(&dir);
        Shell { cli, dir }
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.dir.join(name), text).unwrap();
    }

    pub(super) async fn run(&self, code: i32, line: &str) -> CommandOutput {
        self.cli.expect(code, line).await
    }

    /// Prepares a command that runs with the umask 022.
    fn with_usual_umask(&self, line: &str) -> Command {
        let mut command = self.cli.program("sh");
        command.args(["-c", r#"umask 022; exec "$0" "$@""#, BINARY]).args(line.split(' '));
        command
    }

    /// The permission bits of a file, if it exists.
    fn mode(&self, name: &str) -> Option<u32> {
        Some(self.dir.join(name).metadata().ok()?.permissions().mode() & 0o777)
    }

    /// Expects a message, and no secret in the output.
    pub(super) async fn says(&self, code: i32, line: &str, words: &str) {
        let output = self.run(code, line).await;
        let text = output.text() + &output.stderr;
        assert!(text.contains(words) && !text.contains(SECRET), "{line}: {text}");
    }
}

#[tokio::test]
async fn references_exports_and_imports_store_no_plain_secret() {
    let (cluster, _keys) = start(1).await;
    let shell = Shell::new(&cluster);
    shell.run(0, "config secret mark app/PASSWORD").await;
    for (name, text) in [
        ("a.env", "URL=@\nPASSWORD=${URL}"),
        ("a.yaml", "PASSWORD: &it @\nURL: [*it]"),
        ("a.env", "PASSWORD=@\nHOST=db\nURL=\"${HOST}:${PASSWORD}\""),
    ] {
        shell.write(name, &text.replace('@', SECRET));
        shell.says(2, &format!("config apply app {name}"), "secret mark app/URL").await;
    }
    shell.run(0, "config secret mark app/URL").await;
    shell.says(0, "config apply app a.env", "step 1").await;

    for (keyspace, export, import, key) in [
        ("a", "--to all.jsonl", "all.jsonl", "app/PASSWORD"),
        ("b", "--to all", "all --prefix x/", "x/app/PASSWORD"),
        ("c", "app/ --to part", "part --prefix y/", "y/PASSWORD"),
    ] {
        shell.says(0, &format!("export {export}"), "unencrypted").await;
        shell.run(0, &format!("keyspace create {keyspace} --mode strong")).await;
        shell.says(0, &format!("import {import} --keyspace {keyspace}"), "marked secret").await;
        assert_eq!(shell.run(0, &format!("get {key} --keyspace {keyspace}")).await.text(), SECRET);
    }
    shell.run(0, "keyspace create plain --mode eventual").await;
    shell.says(2, "import all.jsonl --keyspace plain", "nothing was imported").await;
    for name in ["out", "out.json", "out.env"] {
        shell.run(0, &format!("config export app {name}")).await;
        shell.run(0, &format!("config diff app {name} --prune --exit-code")).await;
        shell.says(2, &format!("config apply other {name}"), "secret mark other/PASSWORD").await;
    }
    for name in ["all.jsonl", "all", "out", "out.json", "out.env"] {
        assert_eq!(
            shell.dir.join(name).metadata().unwrap().permissions().mode() & 0o77,
            0,
            "{name}"
        );
    }
    assert_eq!(files_with(cluster.dir(), SECRET), "");
}

#[tokio::test]
async fn comparisons_histories_and_copies_expose_no_secret() {
    let (cluster, _keys) = start(1).await;
    let shell = Shell::new(&cluster);
    shell.run(0, "config secret mark app/prod/key").await;
    shell.write("a.yaml", &format!("base: {{key: none}}\nprod: {{key: {SECRET}}}\n"));
    shell.run(0, "config apply app a.yaml").await;
    for line in [
        "config diff app --layers base --to-layers base,prod",
        "config diff app/prod --to app/base --output json",
        "config history app prod/key",
        "config history app prod/key --output json",
    ] {
        shell.says(0, line, "secret").await;
        assert!(shell.run(0, &format!("{line} --reveal")).await.text().contains(SECRET), "{line}");
    }
    shell.says(2, "mv app/ other/", "not marked").await;
    shell.run(0, "config secret mark other/prod/").await;
    shell.says(0, "mv app/ other/", "moved 2").await;
    assert_eq!(shell.run(0, "get other/prod/key").await.text(), SECRET);
    assert_eq!(files_with(cluster.dir(), SECRET), "");
}

#[tokio::test]
async fn a_new_rendered_file_is_private_if_it_may_hold_a_secret() {
    let (mut cluster, _keys) = start(1).await;
    let shell = Shell::new(&cluster);
    shell.run(0, "config secret mark app/db/password").await;
    shell.run(0, &format!("put app/db/password {SECRET}")).await;
    shell.run(0, "put app/db/host db").await;
    shell.write("public.j2", "{{ get('app/db/host') }}");
    shell.write("secret.j2", "{{ get('app/db/password') }}");
    shell.write("listed.j2", "{% for one in keys('app/db/') %}{{ one.value }}{% endfor %}");
    shell.write("absent.j2", "{{ get('app/db/password2', 'none') }}");
    // The default level with a cache would give a busy node only two seconds.
    let cached = " --cache cache --level linearizable@30s>cached:1h";
    for (template, out, options, mode) in [
        ("public.j2", "public", cached, 0o644),
        ("secret.j2", "secret", "", 0o600),
        ("listed.j2", "listed", "", 0o600),
        ("absent.j2", "absent", "", 0o600),
        ("secret.j2", "explicit", " --mode 0640", 0o640),
        // These files exist by now.
        ("listed.j2", "explicit", "", 0o640),
        ("secret.j2", "public", "", 0o644),
    ] {
        let line = format!("render {template} {out} --prefix app/{options}");
        expect_success(shell.with_usual_umask(&line)).await;
        assert_eq!(shell.mode(out), Some(mode), "{line}");
    }

    // A file that was deleted is private again, and the reload command keeps the user's umask.
    let mut render = shell.with_usual_umask("render secret.j2 live --prefix app/ --on-change");
    let mut render = render.arg(": >loaded").spawn().unwrap();
    let check_reload = async || {
        wait_until("the reload", READY_TIMEOUT, async || shell.mode("loaded").is_some()).await;
        assert_eq!((shell.mode("live"), shell.mode("loaded")), (Some(0o600), Some(0o644)));
    };
    check_reload().await;
    for name in ["loaded", "live"] {
        std::fs::remove_file(shell.dir.join(name)).unwrap();
    }
    shell.run(0, "put app/db/password changed").await;
    check_reload().await;
    render.kill().await.unwrap();

    // The last-known-good copy has no marks.
    cluster.kill_all();
    let line = "render secret.j2 offline --prefix app/ --cache cache";
    expect_success(shell.with_usual_umask(line)).await;
    assert_eq!(std::fs::read_to_string(shell.dir.join("offline")).unwrap(), SECRET);
    assert_eq!(shell.mode("offline"), Some(0o600));
}

#[tokio::test]
async fn a_rollback_restores_secrets_only_on_request() {
    let (cluster, _keys) = start(1).await;
    let shell = Shell::new(&cluster);
    shell.run(0, "config secret mark app/s").await;
    for text in ["pool=1\ns1=old\ns2=old", "pool=2\ns1=new\ns2=new"] {
        shell.write("a.env", text);
        shell.run(0, "config apply app a.env").await;
    }
    cluster.client().delete("app/s2").await.unwrap();
    let show = async || shell.run(0, "config show app --reveal").await.text();
    for line in ["config rollback app", "config rollback app 1 --prune"] {
        shell.says(0, line, "s1 is not rolled back").await;
        assert_eq!(show().await, "pool = 1\ns1 = new");
    }
    shell.run(0, "config rollback app 1 --secrets").await;
    assert_eq!(show().await, "pool = 1\ns1 = old\ns2 = old");
}

#[tokio::test]
async fn an_audit_rule_covers_the_histories_of_its_keys() {
    let cluster = Cluster::start_with(1, &["--audit=default/app/db/=all".to_owned()]).await;
    let is_logged = |name: &str| files_with(cluster.dir(), name).contains("audit");
    let ignored = ["other/content/1", "app/head"];
    let audited = ["%/content/1", "app/staged/1", "app%2Fdb/content/1", "app%2Fdb%2Fa/content/1"];
    for name in ignored.iter().chain(&audited) {
        cluster.client().get(format!(".quorate/config/prefix/{name}")).await.unwrap();
    }
    for name in audited {
        wait_until(name, READY_TIMEOUT, async || is_logged(name)).await;
    }
    assert!(!ignored.into_iter().any(is_logged));
}

#[tokio::test]
async fn profiles_are_refused_and_flat_formats_are_exported() {
    let cluster = Cluster::start(1).await;
    let shell = Shell::new(&cluster);
    for (name, text) in [
        ("a.yaml", "a: 1\n---\nspring: {config: {activate: {on-profile: dev}}}\nb: 1"),
        ("a.yaml", "a: 1\n---\nspring.profiles: [dev]\nb: 1"),
        ("a.properties", "a=1\n!---\nspring.config.activate.onCloudPlatform=kubernetes\nb=1"),
    ] {
        shell.write(name, text);
        shell.says(2, &format!("config apply app {name}"), "Spring profile").await;
    }
    let values = serde_json::json!({"spring.profiles.active": "dev", "a": "", "b": " = #é😀\n", "c": "'\"${a}`\\n\r\t\\"});
    shell.write("a.json", &values.to_string());
    shell.run(0, "config apply app a.json").await;
    for name in ["out.env", ".env.local", "out.properties", "out.jsonc"] {
        shell.run(0, &format!("config export app {name}")).await;
        assert!(shell.dir.join(name).is_file(), "{name}");
        shell.run(0, &format!("config diff app {name} --prune --exit-code")).await;
    }
    shell.run(0, "put nested/db/host x").await;
    shell.run(0, "config export nested nested.env").await;
    assert_eq!(std::fs::read(shell.dir.join("nested.env")).unwrap(), b"DB_HOST=x\n");
    shell.run(0, "put nested/DB_HOST y").await;
    shell.says(1, "config export nested twice.env", "would both be").await;
}
