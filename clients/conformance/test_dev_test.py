"""`quorate dev test` finds the bug in each example application, and passes its corrected version."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from processes import CLIENTS

PYTEST = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider"]
GO_TEST = ["go", "test", "-count=1", "-tags", "faults", "-run"]
APPLICATIONS = {
    "lost-update": ("python", [*PYTEST, "test_stock.py"]),
    "unfenced-write": ("python", [*PYTEST, "test_invoices.py"]),
    "missed-own-write": ("go", [*GO_TEST, "TestProfile"]),
    "unknown-outcome": ("go", [*GO_TEST, "TestVotes"]),
    "unmerged-siblings": ("typescript", ["node", "--test", "playlist.test.mjs"]),
    "stale-read": ("typescript", ["node", "--test", "access.test.mjs"]),
}

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("finding", APPLICATIONS)]


def dev_test(finding, directory, fixed):
    language, command = APPLICATIONS[finding]
    binary = Path(os.environ["QUORATE"])
    done = subprocess.run(
        [binary, "dev", "test", "--dir", directory, "--output", "json", "--", *command],
        cwd=CLIENTS / language / "examples/faults",
        env={**os.environ, "FIXED": fixed, "PATH": f"{binary.parent}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout)


def test_the_bug_is_found(finding, tmp_path):
    code, report = dev_test(finding, tmp_path, fixed="")
    assert code == 1, report
    assert report["runs"][-1]["fault"] is not None, report
    assert report["findings"][0]["kind"] == finding, report


def test_the_corrected_version_passes(finding, tmp_path):
    code, report = dev_test(finding, tmp_path, fixed="1")
    assert code == 0, report
