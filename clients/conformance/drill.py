"""The processes of the drill: nodes that can be destroyed, and a fleet that is replaced and observed."""

import base64
import contextlib
import itertools
import os
import shutil
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

from processes import DEADLINE_SECONDS, KEYSPACE, Cluster, Driver, eventually

NODES = (1, 2, 3)
KINDS = [kind for other in (*Driver.NAMES, "render") for kind in ("exec", other)] * 3
SAMPLE_SECONDS = 0.1
REPLACE_SECONDS = 1
NAMES = ("version", "host", "password")
# It needs time to start. With `reject` it keeps running, but never passes its health check.
PROGRAM = """echo "$VERSION,$HOST,$PASSWORD" >> versions
sleep 0.5; [ -n "$REJECT" ] || { echo $$ > next; mv next pid; }; exec sleep 900"""
TEMPLATE = ",".join(f"{{{{ get('app/web/{name}', '') }}}}" for name in NAMES) + "\n"


def write_private(path, text):
    partial = path.with_suffix(".partial")
    partial.touch(0o600)
    partial.write_text(text)
    partial.replace(path)


def new_key():
    return base64.b64encode(os.urandom(32)).decode()


def free_addresses(count):
    """Addresses below the ephemeral ports, so that no connection takes one while its node is down."""
    found = []
    for port in range(20_000 + os.getpid() % 10_000, 32_000):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            found.append(f"127.0.0.1:{port}")
        if len(found) == count:
            break
    return found


class Nodes(Cluster):
    """Three secure nodes, whose addresses, certificates and key files outlast their data."""

    def __init__(self, home):
        self.home, self.program, self._processes = home, os.environ["QUORATE"], []
        self.is_secure = True
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        self.environment = {**inherited, "HOME": str(home)}
        addresses = free_addresses(2 * len(NODES))
        self.endpoints, self._pages = addresses[::2], addresses[1::2]
        self.root_certs, self.ca_only = home / "certs", home / "ca"
        self.token, self.token_file = "", home / "token"
        for words in ("create-ca", "create-node localhost 127.0.0.1", "create-client root"):
            self.run(f"cert {words}")
        self.ca_only.mkdir()
        shutil.copy(self.root_certs / "ca.crt", self.ca_only)

    def set_keys(self, *keys, nodes=NODES):
        for node in nodes:
            write_private(self.home / f"{node}.keys", "\n".join(keys))

    def start(self):
        for node, endpoint, page in zip(NODES, self.endpoints, self._pages, strict=True):
            peers = [f"--peer={it}={self.endpoints[it - 1]}" for it in NODES if it != node]
            command = [self.program, "server", f"--id={node}", f"--dir=data/{node}", *peers]
            command += [f"--listen={endpoint}", f"--http-listen={page}"]
            command += [f"--certs-dir={self.root_certs}", f"--secret-keys={node}.keys"]
            with (self.home / f"node-{node}.log").open("a") as log:
                process = subprocess.Popen(
                    command, cwd=self.home, env=self.environment, stdout=log, stderr=log
                )
            self._processes.append(process)
        eventually(lambda: self.run("config secret keys", check=False).stderr, "")
        # The client does not repeat this request after a lost response, and the whole fleet reconnects now.
        create = f"keyspace create {KEYSPACE} --mode strong"
        eventually(lambda: "already exists" in self.run(create, check=False).stderr, True)

    def stop(self):
        while self._processes:
            self._processes[-1].kill()
            self._processes.pop().wait()
        shutil.rmtree(self.home / "data", ignore_errors=True)


class Library:
    """A program that follows a prefix nested in the bundle with a client library."""

    def __init__(self, kind, nodes, directory):
        self._driver, self._nodes, self._directory = Driver(kind, nodes), nodes, directory
        self.process = self._driver.process

    def start(self):
        self._driver.connect(token_file=str(self._nodes.token_file), timeout_ms=5000)
        self._driver.follow("app/web", self._directory)

    def is_serving(self):
        return self.process.poll() is None

    def versions(self):
        values = self._driver("values")
        return [",".join(values.get(name, "") for name in NAMES)]

    def stop(self):
        self._driver("unfollow")
        self._driver.stop()


class Command:
    """`exec` on the nested prefix, or `render` on the bundle's. Both log every version that they load."""

    def __init__(self, kind, nodes, directory):
        self._kind, self._directory = kind, directory
        (directory / "template").write_text(TEMPLATE)
        for name in ("out", "pid"):
            (directory / name).unlink(missing_ok=True)
        command = [nodes.program, kind, f"--endpoints={','.join(nodes.endpoints)}", f"--keyspace={KEYSPACE}"]
        command += [f"--certs-dir={nodes.ca_only}", f"--access-token-file={nodes.token_file}"]
        command += ["--cache=cache", "--level=linearizable > cached:1h"]
        if kind == "exec":
            command += ["--prefix=app/web/", "--restart", "--health-check=kill -0 $(cat pid)"]
            command += ["--health-timeout=10s", "--", "sh", "-c", PROGRAM]
        else:
            reload = "cat out >> versions && ! grep -q ^bad out && touch pid"
            command += ["--prefix=app/", "template", "out", "--mode=0600", "--on-change", reload]
        with (directory / "log").open("a") as log:
            self.process = subprocess.Popen(
                command, cwd=directory, env=nodes.environment, stdout=log, stderr=log
            )

    def start(self):
        eventually(lambda: (self._directory, self.is_serving()), (self._directory, True))

    def is_serving(self):
        assert self.process.poll() is None, (self._directory / "log").read_text()
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            pid = (self._directory / "pid").read_text()
            os.kill(int(pid) if self._kind == "exec" else self.process.pid, 0)
            return True
        return False

    def versions(self):
        return (self._directory / "versions").read_text().splitlines()

    def stop(self):
        self.process.terminate()
        assert self.process.wait(DEADLINE_SECONDS) == 0, (self._directory / "log").read_text()


class Fleet:
    """Instances in slots. A replacement starts after its predecessor has stopped, and inherits its disk."""

    def __init__(self, nodes):
        self._nodes, self._instances, self._processes = nodes, {}, []
        self._lock, self._done = threading.Lock(), threading.Event()
        self._pool, self._tasks = ThreadPoolExecutor(), []
        self.seen, self.current = set(), set()
        self.serving_min, self.bad_max, self.replaced = len(KINDS), 0, 0

    def start(self):
        for slot in range(len(KINDS)):
            self._fill(slot)
        self._tasks = [self._pool.submit(work) for work in (self._observe, self._replace)]

    def _fill(self, slot):
        directory = self._nodes.home / f"slot-{slot}"
        directory.mkdir(exist_ok=True)
        instance = (Library if KINDS[slot] in Driver.NAMES else Command)(KINDS[slot], self._nodes, directory)
        self._processes.append(instance.process)
        instance.start()
        with self._lock:
            self.seen.update(instance.versions())
            self._instances[slot] = instance

    def _replace(self):
        for slot in itertools.cycle(range(len(KINDS))):
            if self._done.wait(REPLACE_SECONDS):
                return
            with self._lock:
                instance = self._instances.pop(slot)
            instance.stop()
            self._fill(slot)
            self.replaced += 1

    def _observe(self):
        while not self._done.wait(SAMPLE_SECONDS):
            with self._lock:
                instances = self._instances.values()
                self.serving_min = min(self.serving_min, sum(it.is_serving() for it in instances))
                versions = [it.versions() for it in instances]
                self.seen.update(*versions)
                self.bad_max = max(self.bad_max, sum(it[-1].startswith("bad") for it in versions))
                self.current = {loaded[-1] for loaded in versions}

    def check(self):
        """Raises the error that has ended a background task, if any."""
        for task in self._tasks:
            if task.done():
                task.result()

    def expect(self, version):
        eventually(lambda: self.check() or self.current, {version})

    def await_replacements(self, count):
        for wanted in range(self.replaced + 1, self.replaced + count + 1):
            eventually(lambda wanted=wanted: self.check() or self.replaced >= wanted, True)

    def stop(self):
        self._done.set()
        self._pool.shutdown()
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            process.wait(DEADLINE_SECONDS)
        self.check()
