#!/usr/bin/env python3
"""A lab adapter for Redis with Sentinel. Needs `redis-server` in PATH, and `--hosts netns`.

`redis_sentinel.py node` runs a Sentinel on the node's client port and a server on its peer port.
`redis_sentinel.py client` asks its node's Sentinel for the primary before each call.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

TIMEOUT_SECONDS = 1.0
# Far shorter than Sentinel's defaults, so that a short run has several failovers.
DOWN_AFTER_MS = 500
FAILOVER_TIMEOUT_MS = 1500

CAS = """
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
redis.call('SET', KEYS[1], ARGV[2])
return 1"""
TRANSFER = """
if tonumber(redis.call('HGET', KEYS[1], ARGV[1]) or 0) < tonumber(ARGV[3]) then return 0 end
redis.call('HINCRBY', KEYS[1], ARGV[1], -ARGV[3])
redis.call('HINCRBY', KEYS[1], ARGV[2], ARGV[3])
return 1"""


class RedisError(Exception):
    """An error reply."""


class Connection:
    """A RESP connection. It never retries, because a retry could apply a write twice."""

    def __init__(self, host: str, port: str) -> None:
        with socket.create_connection((host, int(port)), TIMEOUT_SECONDS) as connection:
            self.stream = connection.makefile("rwb")

    def call(self, *words: object) -> Any:
        """Sends a command of ASCII words and returns its reply."""
        body = "".join(f"${len(word)}\r\n{word}\r\n" for word in map(str, words))
        self.stream.write(f"*{len(words)}\r\n{body}".encode())
        self.stream.flush()
        return self._reply()

    def _reply(self) -> Any:
        line = self.stream.readline().decode()
        if not line.endswith("\r\n"):
            raise ConnectionResetError("connection closed")
        kind, text = line[0], line[1:-2]
        if kind == "-":
            raise RedisError(text.split()[0])
        if kind in "$*" and text == "-1":
            return None
        if kind == "*":
            return [self._reply() for _ in range(int(text))]
        if kind == "$":
            data = self.stream.read(int(text) + 2)
            if len(data) < int(text) + 2:
                raise ConnectionResetError("connection closed")
            return data[:-2].decode()
        return int(text) if kind == ":" else text


def configure(host: str, port: str) -> None:
    """Writes the initial configuration, in which node 1 is the primary."""
    number = int(os.environ["QUORATE_LAB_NODE"])
    sentinel_port = os.environ["QUORATE_LAB_LISTEN"].split(":")[1]
    hosts = [peer.split(":")[0] for peer in os.environ["QUORATE_LAB_PEERS"].split()]
    if host in hosts:
        sys.exit("Sentinel needs a separate address for each node: use --hosts netns")
    hosts.insert(number - 1, host)
    common = [f"bind {host}", "protected-mode no"]
    # Each write is synced before it is acknowledged, so only replication can lose it.
    server = [f"port {port}", "appendonly yes", "appendfsync always", "repl-diskless-sync-delay 0"]
    if number > 1:
        server.append(f"replicaof {hosts[0]} {port}")
    sentinel = [
        f"port {sentinel_port}",
        f"sentinel myid {number:040}",
        f"sentinel monitor lab {hosts[0]} {port} {len(hosts) // 2 + 1}",
        f"sentinel down-after-milliseconds lab {DOWN_AFTER_MS}",
        f"sentinel failover-timeout lab {FAILOVER_TIMEOUT_MS}",
    ]
    for other, peer in enumerate(hosts, 1):
        if other > 1:
            sentinel.append(f"sentinel known-replica lab {peer} {port}")
        if other != number:
            sentinel.append(f"sentinel known-sentinel lab {peer} {sentinel_port} {other:040}")
    Path("server.conf").write_text("\n".join(common + server) + "\n")
    Path("sentinel.conf").write_text("\n".join(common + sentinel) + "\n")


def is_replicating(host: str, port: str) -> bool:
    """Whether the server is the primary, or has received the primary's data."""
    with suppress(OSError, RedisError):
        role = Connection(host, port).call("ROLE")
        return bool(role[0] == "master" or role[3] == "connected")
    return False


def stop_when_input_closes() -> None:
    """Stops the node's process group when the lab exits."""
    os.read(sys.stdin.fileno(), 1)
    os.killpg(os.getpid(), signal.SIGTERM)


def node() -> None:
    """Runs a server and a Sentinel until one of them exits."""
    os.chdir(os.environ["QUORATE_LAB_DIR"])
    host, port = os.environ["QUORATE_LAB_PEER_LISTEN"].split(":")
    # Redis records failovers in its configuration files, so a restart must keep them.
    is_new = not Path("sentinel.conf").exists()
    if is_new:
        configure(host, port)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    threading.Thread(target=stop_when_input_closes, daemon=True).start()
    children = [subprocess.Popen(["redis-server", "server.conf"])]
    try:
        while is_new and not is_replicating(host, port):
            if children[0].poll() is not None:
                return
            time.sleep(0.05)
        children.append(subprocess.Popen(["redis-server", "sentinel.conf", "--sentinel"]))
        os.wait()
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        for child in children:
            child.terminate()
            child.wait()


def transact(redis: Connection, steps: list[Any]) -> list[Any]:
    """Runs appends and reads atomically, and fills in the results of the reads."""
    redis.call("MULTI")
    for f, key, value in steps:
        redis.call(*(("LRANGE", key, 0, -1) if f == "r" else ("RPUSH", key, value)))
    return [
        [f, key, list(map(int, reply)) if f == "r" else value]
        for (f, key, value), reply in zip(steps, redis.call("EXEC"), strict=True)
    ]


def execute(redis: Connection, f: str, key: int, value: Any) -> dict[str, Any]:
    """Executes one call of the workload on the primary."""
    applied = True
    match os.environ["QUORATE_LAB_WORKLOAD"], f:
        case "register" | "counter", "read":
            value = json.loads(redis.call("GET", key) or "null")
        case "register", "write":
            redis.call("SET", key, value)
        case "register", "cas":
            applied = redis.call("EVAL", CAS, 1, key, *value)
        case "counter", "add":
            redis.call("INCRBY", key, value)
        case "set", "add":
            redis.call("SADD", key, value)
        case "set", "read":
            value = sorted(map(int, redis.call("SMEMBERS", key)))
        case "append", "txn":
            value = transact(redis, value)
        case "bank", "init":
            redis.call("HSET", key, *(word for account in value.items() for word in account))
        case "bank", "transfer":
            applied = redis.call("EVAL", TRANSFER, 1, key, value["from"], value["to"], value["amount"])
        case "bank", "read":
            words = redis.call("HGETALL", key)
            value = dict(zip(words[::2], map(int, words[1::2]), strict=True))
        case _:
            return {"type": "fail", "error": f"unsupported call {f}"}
    return {"type": "ok", "value": value} if applied else {"type": "fail"}


def respond(f: str, key: int, value: Any) -> dict[str, Any]:
    """Finds the primary, makes one call, and classifies its errors."""
    may_apply = False
    try:
        sentinel = Connection(*os.environ["QUORATE_LAB_HOME"].split(":"))
        host, port = sentinel.call("SENTINEL", "get-master-addr-by-name", "lab")
        if f == "leader":
            hosts = [node.split(":")[0] for node in os.environ["QUORATE_LAB_ENDPOINTS"].split()]
            return {"type": "ok", "value": hosts.index(host) + 1}
        redis = Connection(host, port)
        if redis.call("ROLE")[0] != "master":
            return {"type": "fail", "error": "not the primary"}
        may_apply = f != "read"
        return execute(redis, f, key, value)
    except (OSError, RedisError) as error:
        return {"type": "info" if may_apply else "fail", "error": str(error)}


def client() -> None:
    """Responds to each line of standard input."""
    for line in sys.stdin:
        call = json.loads(line)
        print(json.dumps(respond(call["f"], call["key"], call["value"])), flush=True)


if __name__ == "__main__":
    {"node": node, "client": client}[sys.argv[1]]()
