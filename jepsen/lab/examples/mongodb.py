#!/usr/bin/env python3
"""A lab adapter for a MongoDB replica set, with the workloads register, set and counter. See mongodb.toml.

Writes and linearizable reads go to the member that the client's node considers the primary, and other reads to that
node itself. The adapter uses the wire protocol, because a driver would retry calls and route around partitions.
"""

import json
import os
import signal
import socket
import struct
import sys
import time
from contextlib import suppress
from io import BytesIO
from typing import Any

Document = dict[str, Any]

SERVER_TIMEOUT_MS = 1000
SOCKET_TIMEOUT_SECONDS = 1.4
OP_MSG = 2013
READ_CONCERNS = {"linearizable": "linearizable", "majority": "majority", "secondary": "local"}
WRITE_CONCERNS = {"majority": "majority", "w:1": 1}
# The layouts of BSON's types of a fixed size.
SCALARS = {0x01: "<d", 0x07: "12s", 0x08: "?", 0x09: "<q", 0x0A: "0s", 0x10: "<i", 0x11: "<Q", 0x12: "<q"}


class MongoError(Exception):
    """An error reply."""


def encode(document: Document) -> bytes:
    """Encodes a document as BSON."""
    body = b""
    for name, value in document.items():
        match value:
            case bool():
                kind, data = 0x08, bytes([value])
            case int():
                kind, data = 0x12, struct.pack("<q", value)
            case str():
                kind, data = 0x02, struct.pack("<i", len(value.encode()) + 1) + value.encode() + b"\0"
            case list():
                kind, data = 0x04, encode({str(index): item for index, item in enumerate(value)})
            case _:
                kind, data = 0x03, encode(value)
        body += bytes([kind]) + name.encode() + b"\0" + data
    return struct.pack("<i", len(body) + 5) + body + b"\0"


def decode(data: BytesIO) -> Document:
    """Decodes a BSON document."""

    def scalar(layout: str) -> Any:
        return struct.unpack(layout, data.read(struct.calcsize(layout)))[0]

    document: Document = {}
    scalar("<i")
    while kind := scalar("B"):
        name = b"".join(iter(lambda: data.read(1), b"\0")).decode()
        match kind:
            case 0x02:
                document[name] = data.read(scalar("<i"))[:-1].decode()
            case 0x03:
                document[name] = decode(data)
            case 0x04:
                document[name] = list(decode(data).values())
            case 0x05:
                document[name] = data.read(scalar("<i") + 1)[1:]
            case _:
                document[name] = scalar(SCALARS[kind])
    return document


connections: dict[str, socket.socket] = {}


def receive(connection: socket.socket, length: int) -> bytes:
    """Reads exactly `length` bytes."""
    data = b""
    while len(data) < length:
        if not (chunk := connection.recv(length - len(data))):
            raise ConnectionResetError("connection closed")
        data += chunk
    return data


def command(member: str, body: Document, database: str = "lab") -> Document:
    """Runs a command once. A connection is reused only after a complete reply."""
    host, port = member.split(":")
    connection = connections.pop(member, None) or socket.create_connection((host, int(port)), SOCKET_TIMEOUT_SECONDS)
    payload = encode(body | {"$db": database})
    connection.sendall(struct.pack("<iiiiIB", len(payload) + 21, 0, 0, OP_MSG, 0, 0) + payload)
    length = struct.unpack_from("<i", receive(connection, 21))[0]
    reply = decode(BytesIO(receive(connection, length - 21)))
    connections[member] = connection
    for error in (not reply["ok"] and reply, reply.get("writeConcernError"), *reply.get("writeErrors", [])):
        if error:
            raise MongoError(error.get("codeName") or f"code {error.get('code')}")
    return reply


def initiate(members: list[str]) -> None:
    """Creates the replica set once all members run, and holds its first election without the usual delay."""
    config = {"_id": "lab", "members": [{"_id": index, "host": member} for index, member in enumerate(members)]}
    while True:
        with suppress(OSError, MongoError):
            hello = command(members[0], {"hello": 1})
            if "primary" in hello:
                return
            command(members[0], {"replSetStepUp": 1} if "setName" in hello else {"replSetInitiate": config}, "admin")
        time.sleep(0.3)


def node() -> None:
    """Becomes mongod, so that the lab can trace its syncs. A child process stops it when the lab exits."""
    directory, listen = os.environ["QUORATE_LAB_DIR"], os.environ["QUORATE_LAB_LISTEN"]
    host, port = listen.split(":")
    peers = [f"{peer.split(':')[0]}:{port}" for peer in os.environ["QUORATE_LAB_PEERS"].split()]
    if listen in peers:
        sys.exit("MongoDB needs a separate address for each node: use --hosts netns")
    if os.environ["QUORATE_LAB_NODE"] == "1" and not os.listdir(directory) and os.fork() == 0:
        initiate([listen, *peers])
    elif os.fork() == 0:
        sys.stdin.read()
        os.killpg(0, signal.SIGKILL)
    else:
        options = ["--replSet=lab", "--nounixsocket", "--quiet", "--oplogSize=64", "--wiredTigerCacheSizeGB=0.25"]
        # By default, each node preallocates 200 MB of journal files.
        options.append("--wiredTigerEngineConfigString=log=(prealloc=false,file_max=10MB)")
        os.execvp("mongod", ["mongod", f"--dbpath={directory}", f"--bind_ip={host}", f"--port={port}", *options])


def read(member: str, key: int, concern: str) -> Document:
    """Reads a key's value."""
    query = {"find": "keys", "filter": {"_id": key}, "maxTimeMS": SERVER_TIMEOUT_MS, "readConcern": {"level": concern}}
    mode = "primary" if concern == "linearizable" else "nearest"
    found = command(member, query | {"$readPreference": {"mode": mode}})["cursor"]["firstBatch"]
    return {"type": "ok", "value": found[0]["value"] if found else None}


def write(primary: str, f: str, key: int, value: Any) -> Document:
    """Updates a key's value."""
    update: Document = {"q": {"_id": key}, "upsert": True}
    match os.environ["QUORATE_LAB_WORKLOAD"], f:
        case "register", "write":
            update["u"] = {"$set": {"value": value}}
        case "register", "cas":
            update = {"q": {"_id": key, "value": value[0]}, "u": {"$set": {"value": value[1]}}}
        case "set", "add":
            update["u"] = {"$push": {"value": value}}
        case "counter", "add":
            update["u"] = {"$inc": {"value": value}}
        case _:
            return {"type": "fail", "error": f"unsupported call {f}"}
    concern = {"w": WRITE_CONCERNS[os.environ["QUORATE_LAB_WRITE_LEVEL"]], "wtimeout": SERVER_TIMEOUT_MS}
    reply = command(primary, {"update": "keys", "updates": [update], "writeConcern": concern})
    return {"type": "ok" if reply["n"] else "fail"}


def respond(f: str, key: int, value: Any) -> Document:
    """Routes one call, and classifies its errors."""
    home, concern = os.environ["QUORATE_LAB_HOME"], READ_CONCERNS[os.environ["QUORATE_LAB_READ_LEVEL"]]
    may_apply = False
    try:
        if f == "read" and concern != "linearizable":
            return read(home, key, concern)
        hello = command(home, {"hello": 1})
        # A member that is still syncing or rolling back does not count as serving.
        if "primary" not in hello or not (hello["isWritablePrimary"] or hello["secondary"]):
            return {"type": "fail", "error": "no primary"}
        if f == "leader":
            return {"type": "ok", "value": os.environ["QUORATE_LAB_ENDPOINTS"].split().index(hello["primary"]) + 1}
        if f == "read":
            return read(hello["primary"], key, concern)
        may_apply = True
        return write(hello["primary"], f, key, value)
    except (OSError, MongoError) as error:
        return {"type": "info" if may_apply else "fail", "error": str(error)}


def client() -> None:
    """Responds to each line of standard input."""
    for call in map(json.loads, sys.stdin):
        print(json.dumps(respond(call["f"], call["key"], call["value"])), flush=True)


if __name__ == "__main__":
    {"node": node, "client": client}[sys.argv[1]]()
