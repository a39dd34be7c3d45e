"""The rules that keep programs running, for all four clients, `exec` and `render`."""

import json
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from commands import CommandDriver
from processes import CLIENTS, DEADLINE_SECONDS, KEYSPACE, Driver, concurrently, eventually


class Fleet:
    """One instance of each kind. All follow one prefix."""

    def __init__(self, instances, root, directory):
        self.instances, self._root, self._directory = instances, root, directory

    def each(self, work):
        concurrently(work, self.instances)

    def start(self, prefix, keyspace=KEYSPACE, layers=()):
        self._prefix, self._keyspace, self._layers = prefix, keyspace, layers
        self.each(lambda it: it.log.write_text(""))
        self.each(lambda it: it.follow(prefix, self._directory, keyspace=keyspace, layers=layers))

    def stop(self):
        self.each(lambda it: it("unfollow"))

    def restart(self):
        self.stop()
        self.start(self._prefix, self._keyspace, self._layers)

    def expect(self, **values):
        self.each(lambda it: it.expect("values", values))

    def expect_saved(self, value):
        def is_saved(instance):
            files = (self._directory / instance.name).glob("[!.]*.co*[gy]")
            return any(value.encode() in file.read_bytes() for file in files)

        eventually(lambda: [it for it in self.instances if not is_saved(it)], [])

    def expect_warning(self, text):
        eventually(lambda: [it for it in self.instances if text not in it.log.read_text()], [])

    def expect_reports(self, **fields):
        client = self._root.keyspace(self._keyspace)
        eventually(lambda: reports(client, self._prefix, fields), [fields] * len(self.instances))


def reports(client, prefix, fields):
    entries = client.scan(f".quorate/config/prefix/{prefix}/instance/")
    found = [json.loads(entry.value) for entry in entries if b"/restart/" not in entry.key]
    return [{name: report[name] for name in fields} for report in found]


def pretend_rollout(client, prefix):
    record = {"id": 1, "round": 1, "selected": [], "state": "baking"}
    client.put(f".quorate/config/prefix/{prefix}/rollout", json.dumps(record))


@pytest.fixture
def fleet(cluster, root, drivers, tmp_path, reconnect):
    commands = [CommandDriver(name, cluster) for name in CommandDriver.NAMES]
    concurrently(Driver.connect, commands)
    yield Fleet([*drivers, *commands], root, tmp_path)
    concurrently(CommandDriver.stop, commands)


def replace_keyspace(cluster, name):
    cluster.run(f"keyspace drop {name} --yes")
    cluster.run(f"keyspace create {name} --mode strong")


def test_layers_are_merged_named_and_reported(cluster, root, fleet):
    stored = {"base/db": "local", "base/log": "info", "env/prod/db": "prod", "env/production/db": "other"}
    for name, value in stored.items():
        root.put(f"layered/{name}", value)
    layers = ["base", "env/prod/", "misspelt"]
    fleet.start("layered", layers=layers)
    fleet.expect(db="prod", log="info")
    fleet.expect_warning("misspelt")
    fleet.expect_reports(healthy=True, layers=layers, uses=["base/", "env/prod/", "misspelt/"])
    assert cluster.run("config status layered").stdout.count(",".join(layers)) == len(fleet.instances)

    # Neither another environment nor a hidden value reaches the program.
    root.put("layered/env/staging/reject", "yes")
    root.put("layered/base/db", "hidden")
    root.put("layered/base/log", "debug")
    fleet.expect(db="prod", log="debug")
    root.delete("layered/env/prod/db")
    fleet.expect(db="hidden", log="debug")
    fleet.expect_warning("env/prod/")

    # The last-known-good copy is merged too.
    root.put("layered/env/prod/db", "saved")
    fleet.expect_saved("saved")
    fleet.stop()
    root.put("layered/env/prod/reject", "yes")
    fleet.start("layered", layers=layers)
    fleet.expect(db="saved", log="debug")
    fleet.stop()


def test_values_stay_until_a_restore_and_deletions_arrive(cluster, root, fleet, tmp_path):
    cluster.run("keyspace create lost --mode strong")
    client = root.keyspace("lost")
    client.put("app/host", "saved")
    cluster.run("backup create", tmp_path / "backup", keyspace="lost")
    client.put("app/added", "later")
    fleet.start("app", "lost")
    replace_keyspace(cluster, "lost")
    fleet.expect_warning("was replaced")
    fleet.expect(host="saved", added="later")
    fleet.restart()
    fleet.expect_reports(healthy=False)
    fleet.expect(host="saved", added="later")
    cluster.run("backup restore", tmp_path / "backup", keyspace="lost")
    fleet.expect(host="saved")
    client.delete("app/host")
    fleet.expect()
    fleet.stop()
    fleet.start("misspelled")
    fleet.expect_warning("is empty")
    fleet.stop()


@pytest.mark.slow
def test_a_part_of_the_values_is_no_version_until_it_is_applied(cluster, root, fleet, tmp_path):
    cluster.run("keyspace create partial --mode strong")
    for name in ("host", "port"):
        root.keyspace("partial").put(f"app/web/{name}", "old")
    cluster.run("backup create", tmp_path / "backup", keyspace="partial")
    fleet.start("app/web", "partial")
    cluster.run("keyspace drop partial --yes")
    fleet.restart()
    fleet.expect(host="old", port="old")
    cluster.run("backup restore --prefix app/web/h", tmp_path / "backup", keyspace="partial")
    fleet.expect_warning("was replaced")
    fleet.expect(host="old", port="old")
    (tmp_path / "app.yaml").write_text("web: {host: new}")
    cluster.run("config apply app", tmp_path / "app.yaml", keyspace="partial")
    fleet.expect(host="new")
    fleet.stop()


def test_an_instance_without_a_copy_waits_for_an_import(cluster, root, fleet, tmp_path):
    report = {"healthy": False, "detail": "waiting for a restore or a new version"}
    root.put(".quorate/config/prefix/awaited/instance/older", json.dumps(report))
    (tmp_path / "keys.jsonl").write_text(json.dumps({"key": "awaited/host", "value": "imported"}))

    def start(instance):
        instance.follow("awaited", tmp_path)
        assert instance("values") == {"host": "imported"}, instance

    with ThreadPoolExecutor() as pool:
        started = pool.submit(fleet.each, start)
        # The Rust library has no logger.
        logs = [it.log for it in fleet.instances if it.name != "rust"]
        eventually(lambda: all(it.exists() and "is empty until" in it.read_text() for it in logs), True)
        cluster.run("import", tmp_path / "keys.jsonl")
        started.result()
    fleet.stop()


def test_the_last_version_that_worked_outlasts_a_restart(root, fleet):
    root.put("rejected/version", "first")
    fleet.start("rejected")
    root.put("rejected/version", "second")
    fleet.expect_saved("second")
    root.put("rejected/reject", "hunter2")
    fleet.expect_reports(healthy=False)
    fleet.restart()
    fleet.expect_reports(healthy=False)
    fleet.expect(version="second")
    assert not any("hunter2" in it.log.read_text() for it in fleet.instances)
    root.delete("rejected/reject")
    fleet.expect_reports(healthy=True)
    fleet.stop()


@pytest.mark.slow
def test_a_rotated_token_is_reread(cluster, root, fleet, tmp_path):
    file = tmp_path / "token"
    cluster.run("user add rotated --role app")
    file.write_text(cluster.run("token create rotated").stdout)
    fleet.each(lambda it: it.connect(token="", token_file=str(file)))
    fleet.start("token")
    # While the file is being rewritten, the previous token stays in use.
    file.write_text("")
    root.put("token/version", "1")
    fleet.expect(version="1")
    cluster.run("user remove rotated")
    fleet.expect_warning("no longer up to date")
    file.write_text(f"{cluster.token}\r\n", encoding="utf-16")
    root.put("token/version", "2")
    fleet.expect(version="2")
    fleet.expect_reports(healthy=True)
    fleet.stop()


def test_rotated_certificates_are_reread(cluster, root, fleet, tmp_path):
    certs = tmp_path / "certs"
    root.put("certs/version", "1")
    fleet.start("certs")
    fleet.stop()
    root.put("certs/version", "2")
    [certificate] = cluster.root_certs.glob("client.*.crt")
    user = certificate.stem.removeprefix("client.")
    for command in ("create-ca", f"create-client {user}"):
        cluster.run(f"cert {command}", certs=certs)
    fleet.each(lambda it: it.connect(token="", certs_dir=str(certs), timeout_ms=1000))
    fleet.start("certs")
    fleet.expect(version="1")
    for name in ("ca.crt", f"client.{user}.crt", f"client.{user}.key"):
        shutil.copy(cluster.root_certs / name, certs)
    fleet.expect(version="2")
    fleet.stop()


def test_a_shutdown_during_a_rollout_is_announced(root, fleet):
    pretend_rollout(root, "stopping")
    fleet.start("stopping")
    fleet.expect_reports(round=1, stopped=False)
    fleet.stop()
    fleet.expect_reports(healthy=True, stopped=True)


@pytest.mark.parametrize(("ending", "healthy"), [("SystemExit", True), ("ValueError", False)])
def test_python_announces_an_exit_without_close(cluster, root, ending, healthy):
    pretend_rollout(root, ending)
    options = {"endpoints": cluster.endpoints, "certs_dir": str(cluster.root_certs), "keyspace": KEYSPACE}
    program = f"import quorate; quorate.connect(**{options}).live_config('{ending}'); raise {ending}"
    subprocess.run([sys.executable, "-c", program], timeout=DEADLINE_SECONDS, check=healthy)
    fields = {"stopped": True, "healthy": healthy}
    assert reports(root, ending, fields) == [fields]


@pytest.mark.parametrize(
    ("name", "ending", "stopped"),
    [
        ("exit", "process.exit(0)", True),
        ("drain", "await client.close()", True),
        ("throw", "throw new Error()", False),
    ],
)
def test_typescript_announces_a_successful_exit_without_close(cluster, root, name, ending, stopped):
    pretend_rollout(root, name)
    options = {"endpoints": cluster.endpoints, "certsDir": str(cluster.root_certs), "keyspace": KEYSPACE}
    program = f"""import {{ connect }} from "{CLIENTS}/typescript/dist/src/index.js";
        const client = await connect({json.dumps(options)});
        const {{ instance }} = await client.liveConfig("{name}");
        while (!(await client.get(".quorate/config/prefix/{name}/instance/" + instance)).text);
        {ending};"""
    subprocess.run(["node", "--input-type=module", "-e", program], timeout=DEADLINE_SECONDS, check=stopped)
    assert reports(root, name, ["stopped"]) == [{"stopped": stopped}]


def test_go_announces_a_shutdown_when_its_client_is_closed(cluster, root, tmp_path):
    pretend_rollout(root, "closing")
    driver = Driver("go", cluster)
    driver.connect()
    driver.follow("closing", tmp_path)
    eventually(lambda: reports(root, "closing", ["stopped"]), [{"stopped": False}])
    driver("close")
    driver.stop()
    assert reports(root, "closing", ["stopped"]) == [{"stopped": True}]
