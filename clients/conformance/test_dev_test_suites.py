"""`quorate dev test` finds a bug among many correct tests, and passes correct programs.

The slow cases try one seed. `DEV_TEST_SEEDS=10` makes them try ten, which takes hours.
"""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

SUITE = Path(__file__).with_name("large_suite.py")
SEEDS = range(1, 1 + int(os.environ.get("DEV_TEST_SEEDS", "1")))
TIME_LIMIT_SECONDS = 600
# The tests of the suite that have a bug, with the findings that explain them.
BUGS = {
    "lost-update": "stock",
    "unfenced-write": "invoices",
    "missed-own-write": "profile",
    "unknown-outcome": "votes",
    "unmerged-siblings": "playlist",
    "stale-read": "access",
}

LOCKS = """
import sys, quorate
from concurrent.futures import ThreadPoolExecutor
db = quorate.connect()

def append(name, item):
    while True:
        try:
            with db.lock(f"locks/{name}", ttl=60) as lock:
                items = db.get(f"{name}/list").text or ""
                return (lock if name == "fenced" else db).put(f"{name}/list", items + item)
        except quorate.LockLostError:
            pass

# This key only suppresses duplicates.
for _ in range(2):
    if db.cas("sent/ann", "", absent=True, ttl=20):
        db.put("outbox/ann", "", timeout=1)
for name in ("fenced", "plain"):
    with ThreadPoolExecutor() as pool:
        list(pool.map(append, [name] * 2, "ab"))
"""


def dev_test(directory, options, *arguments):
    """Tests a Python program. Returns the results, and its output in the last run."""
    binary = Path(os.environ["QUORATE"])
    command = [sys.executable, *map(str, arguments)]
    done = subprocess.run(
        [binary, "dev", "test", "--dir", directory, "--output", "json", *options.split(), "--", *command],
        env={**os.environ, "PATH": f"{binary.parent}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        timeout=2 * TIME_LIMIT_SECONDS,
    )
    assert done.stdout, done.stderr
    return json.loads(done.stdout), (directory / "command.log").read_text()


def is_found(directory, bug, seed, options=""):
    report, output = dev_test(directory, f"--seed {seed} {options}", SUITE, seed, bug)
    assert report["runs"][0]["failure"] is None and "(True)" not in output, output
    return f"FAILED {BUGS[bug]}(False)" in output


@pytest.mark.parametrize("seed", [2, 3])
def test_a_hidden_bug_is_found_under_its_fault(seed, tmp_path):
    assert is_found(tmp_path, "unknown-outcome", seed, "--fault lost-responses")


def test_only_the_holders_of_contended_locks_are_stalled(tmp_path):
    report, _ = dev_test(tmp_path, "--fault stalled-holder --deny unfenced-write", "-c", LOCKS)
    assert report["runs"][-1]["failure"] is None, report
    finding = report["findings"][0]
    assert (finding["kind"], finding["prefix"]) == ("unfenced-write", "plain/"), report
    assert sum(step["request"].startswith("cas locks/plain") for step in finding["timeline"]) == 2, finding


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_a_hidden_bug_is_found(bug, tmp_path):
    missed = [seed for seed in SEEDS if not is_found(tmp_path, bug, seed)]
    assert len(missed) <= len(SEEDS) // 10


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_the_corrected_suite_passes_in_time(seed, tmp_path):
    begin = time.monotonic()
    report, output = dev_test(tmp_path, f"--seed {seed}", SUITE, seed)
    assert report["outcome"] == "passed", (report["headline"], output)
    assert report["coverage"]["uncovered"] == []
    assert time.monotonic() - begin < TIME_LIMIT_SECONDS
