"""Thirty instances of all kinds stay up through rollouts, rotations, and the loss of their cluster."""

import contextlib
import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from drill import KINDS, NODES, Fleet, Nodes, new_key, write_private
from processes import eventually

# So many consecutive replacements include every kind.
ALL_KINDS = len(KINDS) // 3
ROLLOUT_SECONDS = 300


def settings(version):
    return f"{version},db-{version},password-{version}"


def apply(nodes, version, options=""):
    web = {"version": version, "host": f"db-{version}", "password": f"password-{version}"}
    path = nodes.home / "app.json"
    path.write_text(json.dumps({"web": {**web, "reject": "yes"} if version == "bad" else web}))
    return json.loads(nodes.run(f"config apply app --output json {options}", path).stdout)


def status(nodes, prefix):
    return json.loads(nodes.run(f"config status {prefix} --output json").stdout)


def instances(nodes):
    return status(nodes, "app")["instances"] + status(nodes, "app/web")["instances"]


def roll_out(nodes, fleet, version):
    """Waits until the whole fleet reports, then returns the final record of a rollout."""
    eventually(lambda: fleet.check() or sum(it["healthy"] for it in instances(nodes)) >= len(KINDS) - 1, True)
    rollout = apply(nodes, version, "--stages 1,25%,100% --bake 3s --detach")
    deadline = time.monotonic() + ROLLOUT_SECONDS
    while rollout["running"]:
        assert time.monotonic() < deadline, rollout
        fleet.await_replacements(1)
        rollout = status(nodes, "app")["rollout"]
    print(f"{version}: {rollout['summary']}")
    return rollout


def set_up(nodes):
    for words in (
        "role add app",
        "role grant app --prefix app/ read",
        "role grant app --prefix .quorate/config/prefix/app/instance/ write",
        "role grant app --prefix .quorate/config/prefix/app%2Fweb/instance/ write",
        "user add app --role app",
        "user add root --role root",
        "auth enable",
        "config secret mark app/web/password",
    ):
        nodes.run(words)
    write_private(nodes.token_file, nodes.run("token create app").stdout)
    apply(nodes, "first")


def rotate_key(nodes, fleet, old):
    new = new_key()
    with ThreadPoolExecutor() as pool:
        rotation = pool.submit(nodes.run, "config secret rotate")
        for node in NODES:
            fleet.await_replacements(1)
            assert not rotation.done(), rotation.result()
            nodes.set_keys(new, old, nodes=[node])
        assert "can be removed" in rotation.result().stdout
    nodes.set_keys(new)


def rotate_token(nodes):
    old = json.loads(nodes.run("token list --output json").stdout)["tokens"][0]["id"]
    write_private(nodes.token_file, nodes.run("token create app").stdout)
    nodes.run(f"token revoke {old} --yes")


def lose_and_restore(nodes, fleet):
    backup = nodes.home / "backup"
    nodes.run("backup create", backup, keyspace=None)
    nodes.run("backup verify", backup, "--secret-keys", nodes.home / "1.keys")
    nodes.stop()
    fleet.await_replacements(ALL_KINDS)
    nodes.start()
    fleet.await_replacements(ALL_KINDS)
    nodes.run("backup restore", backup, keyspace=None)


@pytest.mark.drill
def test_the_fleet_stays_up(tmp_path):
    nodes, key = Nodes(tmp_path), new_key()
    fleet = Fleet(nodes)
    with contextlib.ExitStack() as stack:
        stack.callback(nodes.stop)
        stack.callback(fleet.stop)
        nodes.set_keys(key)
        nodes.start()
        set_up(nodes)
        fleet.start()

        def deliver(version):
            rollout = roll_out(nodes, fleet, version)
            assert rollout["state"] == "completed", rollout
            fleet.expect(settings(version))

        deliver("good")
        bad = roll_out(nodes, fleet, "bad")
        assert (bad["state"], bad["stage"]) == ("rolled_back", 1), bad
        assert "failed" in bad["reason"], bad
        fleet.expect(settings("good"))
        rotate_key(nodes, fleet, key)
        rotate_token(nodes)
        deliver("rotated")
        lose_and_restore(nodes, fleet)
        fleet.expect(settings("rotated"))
        deliver("restored")

    print(f"{fleet.replaced} replacements; at least {fleet.serving_min} of {len(KINDS)} instances served")
    assert fleet.seen <= {settings(it) for it in ("first", "good", "bad", "rotated", "restored")}
    assert fleet.bad_max <= 1
    assert fleet.serving_min >= 0.8 * len(KINDS)
    shutil.rmtree(tmp_path)
