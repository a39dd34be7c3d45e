"""Live configuration: reports, rollouts, secrets and last-known-good copies."""

import json
import shutil
from urllib.parse import quote

import pytest

from processes import DriverError, concurrently, eventually, frozen

REJECTED = "the program rejected the values"


class Bundle:
    """A prefix that drivers follow."""

    def __init__(self, cluster, root, prefix):
        self._cluster, self._root, self.prefix = cluster, root, prefix
        self.dir = f".quorate/config/prefix/{quote(prefix, safe='')}/"

    def apply(self, values, *options, check=True):
        file = self._cluster.home / f"{quote(self.prefix, safe='')}.json"
        file.write_text(json.dumps(values))
        return self._cluster.run("config apply", self.prefix, file, *options, check=check)

    def report(self, driver):
        return json.loads(self._root.get(f"{self.dir}instance/{driver('instance')}").value or "{}")

    def expect_reports(self, drivers, **fields):
        def read():
            reports = {driver: self.report(driver) for driver in drivers}
            return {driver: {name: report.get(name) for name in fields} for driver, report in reports.items()}

        eventually(read, dict.fromkeys(drivers, fields))


def test_instances_follow_the_rollout_protocol(cluster, root, drivers, tmp_path):
    bundle, applied = Bundle(cluster, root, "team/é"), {"db/host": "a", "old": "1"}
    bundle.apply({"db": {"host": "a"}, "old": 1})
    root.put("team/éx", "outside the prefix")

    def select(selected, **fields):
        record = {**fields, "selected": [driver("instance") for driver in selected]}
        root.put(f"{bundle.dir}rollout", json.dumps(record))

    concurrently(lambda driver: driver.follow(bundle.prefix, tmp_path), drivers)
    bundle.expect_reports(drivers, step=1, rollout=0, round=0, healthy=True, detail="")
    for key, value in {
        "1/put/db/host": "staged",
        "1/delete/old": "",
        "1/other": "",
        "10/put/reject": "x",
    }.items():
        root.put(f"{bundle.dir}staged/{key}", value)
    select([], id=1, round=1)
    bundle.expect_reports(drivers, rollout=0, round=1)
    assert all(driver("values") == applied for driver in drivers)
    select(drivers, id=1, round=2)
    bundle.expect_reports(drivers, rollout=1, round=2, healthy=True)
    for driver in drivers:
        assert driver("values") == {"db/host": "staged"}
        driver("report", value="é" * 300)
        driver("report", value="")
    select(drivers, id=1, round=3)
    bundle.expect_reports(drivers, rollout=1, round=3, healthy=False, detail="é" * 200)
    assert not any(b"staged" in file.read_bytes() for file in copies(tmp_path))
    select(drivers, id=10, round=1)
    bundle.expect_reports(drivers, rollout=10, healthy=False, detail=REJECTED)
    assert not any("reject" in driver("values") for driver in drivers)
    select([], id=10, round=2)
    bundle.expect_reports(drivers, rollout=0, round=2, healthy=True)
    for driver in drivers:
        driver.expect("values", applied)
        driver("unfollow")
    eventually(lambda: list(root.scan(f"{bundle.dir}instance/")), [])


def test_staged_values_are_merged_with_the_other_layers(cluster, root, drivers, tmp_path):
    bundle = Bundle(cluster, root, "stacked")
    bundle.apply({"base": {"db": "local", "log": "info"}, "prod": {"db": "prod", "log": "warn"}})
    concurrently(lambda driver: driver.follow(bundle.prefix, tmp_path, layers=["base", "prod"]), drivers)
    staged = {"put/base/db": "hidden", "delete/prod/log": "", "put/staging/reject": "yes"}
    for key, value in staged.items():
        root.put(f"{bundle.dir}staged/1/{key}", value)
    record = {"id": 1, "round": 1, "selected": [driver("instance") for driver in drivers]}
    root.put(f"{bundle.dir}rollout", json.dumps(record))
    bundle.expect_reports(drivers, rollout=1, healthy=True)
    for driver in drivers:
        assert driver("values") == {"db": "prod", "log": "info"}
        driver("unfollow")


def copies(directory):
    found = [*directory.glob("*/*.config"), *directory.glob("*/*.copy")]
    assert found
    return found


@pytest.mark.slow
def test_each_client_completes_and_fails_a_rollout_of_secrets(cluster, root, drivers, tmp_path):
    def roll_out(driver):
        bundle, stages = Bundle(cluster, root, f"rollout/{driver}"), ["--stages", "1,100%", "--bake", "1s"]
        cluster.run(f"config secret mark {bundle.prefix}/password")
        bundle.apply({"password": "first"})
        driver.follow(bundle.prefix, tmp_path)
        bundle.expect_reports([driver], healthy=True)
        assert driver("instance") in cluster.run("config status", bundle.prefix).stdout
        failed = bundle.apply({"password": "bad", "reject": "yes"}, *stages, check=False)
        assert failed.returncode != 0 and REJECTED in failed.stdout + failed.stderr
        bundle.expect_reports([driver], rollout=0, healthy=True)
        assert driver("values") == {"password": "first"}
        bundle.apply({"password": "second"}, *stages)
        assert driver("values") == {"password": "second"}
        bundle.expect_reports([driver], step=2, rollout=0, healthy=True)
        driver("unfollow")

    concurrently(roll_out, drivers)


def test_only_authorized_programs_get_secrets(cluster, root, drivers, tmp_path, reconnect):
    concurrently(cluster.run, ["config secret mark vault/", "role add reader"])
    cluster.run("role grant reader --prefix vault/mine/ read")
    cluster.run("user add reader --role reader")
    token = cluster.run("token create reader").stdout.strip()
    root.put("vault/mine/password", "hunter2")

    def follow(driver):
        driver.connect(token=token)
        with pytest.raises(DriverError, match="PERMISSION_DENIED"):
            driver.follow("vault", tmp_path)
        driver.follow("vault/mine/", tmp_path)
        assert driver("values") == {"password": "hunter2"}
        assert driver.name == "rust" or "hunter2" not in driver("describe")

    concurrently(follow, drivers)
    root.put("vault/mine/password", "rotated")
    for driver in drivers:
        driver.expect("values", {"password": "rotated"})
        driver("unfollow")
    modes = {(file.parent.stat().st_mode & 0o777, file.stat().st_mode & 0o777) for file in copies(tmp_path)}
    assert modes == {(0o700, 0o600)}


def test_a_program_starts_from_its_copy_and_catches_up(cluster, root, drivers, tmp_path, reconnect):
    good, corrupt = tmp_path / "good", tmp_path / "corrupt"
    root.put("copy/version", "first")
    for driver in drivers:
        driver.follow("copy", good)
        driver("unfollow")
    root.put("copy/version", "second")
    shutil.copytree(good, corrupt)
    for file in copies(corrupt):
        file.write_bytes(file.read_bytes().replace(b"first", b"worst"))

    def start(driver):
        for endpoints, prefix, directory, max_age_ms in [
            (cluster.endpoints[:2], "copy", good, 3_600_000),
            (cluster.endpoints, "other", good, 3_600_000),
            (cluster.endpoints, "copy", corrupt, 3_600_000),
            (cluster.endpoints, "copy", good, 1),
        ]:
            driver.connect(endpoints=endpoints, timeout_ms=50)
            with pytest.raises(DriverError, match="copy"):
                driver.follow(prefix, directory, max_age_ms)
        driver.connect(endpoints=cluster.endpoints[::-1], timeout_ms=1000)
        driver.follow("copy", good)
        assert driver("values") == {"version": "first"}
        assert driver.name == "rust" or driver("is_cached")

    with frozen(*cluster.pids.values()):
        concurrently(start, drivers)
    for driver in drivers:
        driver.expect("values", {"version": "second"})
        if driver.name != "rust":
            driver.expect("is_cached", False)
        driver("unfollow")


@pytest.mark.slow
def test_a_change_arrives_although_the_copy_cannot_be_saved(root, drivers, tmp_path):
    cache = tmp_path / "cache"
    concurrently(lambda driver: driver.follow("unsaved", cache), drivers)
    cache.rename(tmp_path / "moved")
    cache.touch()
    for version in "12":
        root.put("unsaved/version", version)
        for driver in drivers:
            driver.expect("values", {"version": version})
    concurrently(lambda driver: driver("unfollow"), drivers)


@pytest.mark.slow
def test_a_paused_instance_catches_up_and_reports_again(cluster, root, drivers, tmp_path):
    bundle = Bundle(cluster, root, "paused")
    concurrently(lambda driver: driver.follow(bundle.prefix, tmp_path), drivers)
    bundle.expect_reports(drivers, healthy=True)
    with frozen(*(driver.process.pid for driver in drivers)):
        eventually(lambda: list(root.scan(f"{bundle.dir}instance/")), [])
        root.put("paused/version", "1")
    bundle.expect_reports(drivers, healthy=True)
    for driver in drivers:
        driver.expect("values", {"version": "1"})
        driver("unfollow")
