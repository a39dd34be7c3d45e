"""The processes of the scenario: a three-node cluster, and one driver per client."""

import base64
import contextlib
import json
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

CLIENTS = Path(__file__).resolve().parents[1]
DEADLINE_SECONDS = 60
REQUEST_TIMEOUT_MS = 30_000
KEYSPACE = "strong"


def eventually(read, expected):
    """Waits until `read` returns `expected`."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while (found := read()) != expected:
        assert time.monotonic() < deadline, f"found {found!r}, expected {expected!r}"
        time.sleep(0.05)


def concurrently(work, items):
    """Calls `work` for all items at once, and returns the results."""
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(work, items))


@contextlib.contextmanager
def frozen(*pids):
    """Stops processes for a while. Their ports accept connections, and nothing responds."""
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


class Cluster:
    """A `quorate dev` cluster on free ports, with its own home directory."""

    def __init__(self, home, is_secure=True):
        self.home = home
        self.is_secure = is_secure
        self.program = os.environ["QUORATE"]
        self.environment = {
            name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")
        }
        self.environment["HOME"] = str(home)
        keys = home / "secret.keys"
        keys.touch(0o600)
        keys.write_bytes(base64.b64encode(os.urandom(32)))
        command = [self.program, "dev", "--port", "0", "--dir", "data", "--ready-file", "ready"]
        command += ["--secure"] if is_secure else []
        environment = {**self.environment, "QUORATE_SECRET_KEYS": str(keys)}
        self._process = subprocess.Popen(command, cwd=home, env=environment, stdin=subprocess.DEVNULL)

    def wait_ready(self):
        eventually(lambda: (self.home / "ready").exists() or self._process.poll() is not None, True)
        ready = json.loads((self.home / "ready").read_text())
        self.endpoints = ready["endpoints"]
        self.pids = {node["id"]: node["pid"] for node in ready["nodes"]}
        self.nodes = {node["id"]: node for node in ready["nodes"]}
        if not self.is_secure:
            return
        self.root_certs = self.home / ready["certs"]
        # Without a client certificate, only a token can authenticate a driver.
        self.ca_only = self.home / "ca"
        self.ca_only.mkdir()
        shutil.copy(self.root_certs / "ca.crt", self.ca_only)

    def run(self, words, *arguments, keyspace=KEYSPACE, certs=None, check=True):
        """Runs a command of the CLI, by default as root."""
        options = ["--endpoints", ",".join(self.endpoints), "--certs-dir", certs or self.root_certs]
        options += ["--keyspace", keyspace] if keyspace else []
        options += ["--timeout", f"{REQUEST_TIMEOUT_MS}ms"]
        command = [self.program, *words.split(), *arguments, *options]
        done = subprocess.run(
            command, env=self.environment, capture_output=True, text=True, timeout=2 * DEADLINE_SECONDS
        )
        assert done.returncode == 0 or not check, f"{words}: {done.stderr}"
        return done

    def endpoints_from(self, first):
        """All endpoints, starting with that of the node `first`."""
        return sorted(self.endpoints, key=lambda endpoint: endpoint != self.nodes[first]["endpoint"])

    @contextlib.contextmanager
    def partitioned(self, *nodes):
        """Isolates each of these nodes from all others for a while. Clients still reach every node."""

        def change_links(*words):
            command = [self.program, "dev", *map(str, words), "--dir", self.home / "data"]
            subprocess.run(command, env=self.environment, check=True, timeout=DEADLINE_SECONDS)

        change_links("partition", *nodes)
        try:
            yield
        finally:
            change_links("heal")

    def stop(self):
        # After the second signal, the nodes do not wait for those that were killed.
        def interrupt():
            self._process.send_signal(signal.SIGINT)
            return self._process.poll() is not None

        eventually(interrupt, True)


class DriverError(Exception):
    """A client returned an error."""

    def __init__(self, name, response):
        super().__init__(f"{name}: {response['error']} ({response.get('reason')})")
        self.effect = response.get("effect")


class Driver:
    """A process that runs commands with one client library."""

    NAMES = ("rust", "python", "go", "typescript")

    def __init__(self, name, cluster):
        self.name = name
        self._cluster = cluster
        command = {
            "rust": [os.environ["RUST_DRIVER"]],
            "python": [sys.executable, CLIENTS / "python/tests/conformance_driver.py"],
            "go": [os.environ["GO_DRIVER"]],
            "typescript": [
                "node",
                "--throw-deprecation",
                CLIENTS / "typescript/dist/tests/conformance-driver.js",
            ],
        }[name]
        self.log = cluster.home / f"{name}.log"
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                command,
                env=cluster.environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )

    def __repr__(self):
        return self.name

    def __call__(self, op, keyspace=KEYSPACE, **arguments):
        print(json.dumps({"op": op, "keyspace": keyspace, **arguments}), file=self.process.stdin, flush=True)
        assert select.select([self.process.stdout], [], [], DEADLINE_SECONDS)[0], f"{self}: {op} timed out"
        response = json.loads(self.process.stdout.readline() or '{"error": "the driver exited"}')
        if "error" in response:
            raise DriverError(self.name, response)
        return response["result"]

    def connect(self, **overrides):
        cluster = self._cluster
        options = {"endpoints": cluster.endpoints}
        if cluster.is_secure:
            options |= {"certs_dir": str(cluster.ca_only), "token": cluster.token}
        self("connect", **{**options, "timeout_ms": REQUEST_TIMEOUT_MS, **overrides})

    def follow(self, prefix, cache_dir, max_age_ms=3_600_000, keyspace=KEYSPACE, layers=()):
        cache_dir = str(cache_dir / self.name)
        self("follow", keyspace, key=prefix, cache_dir=cache_dir, max_age_ms=max_age_ms, layers=layers)

    def expect(self, op, expected, **arguments):
        """Waits until a command returns `expected`."""
        eventually(lambda: (self, self(op, **arguments)), (self, expected))

    def stop(self):
        try:
            self.process.communicate(timeout=DEADLINE_SECONDS)
            assert self.process.returncode == 0, self.log.read_text()
        finally:
            self.process.kill()


@contextlib.contextmanager
def running_drivers(cluster):
    """Starts and connects one driver per client."""
    with contextlib.ExitStack() as stack:
        started = []
        for name in Driver.NAMES:
            started.append(Driver(name, cluster))
            stack.callback(started[-1].stop)
        concurrently(Driver.connect, started)
        yield started
