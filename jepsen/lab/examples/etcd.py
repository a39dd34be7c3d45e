#!/usr/bin/env python3
"""A lab adapter for etcd, through its JSON gateway, with the workload register.

It needs `etcd` in PATH, and network namespaces, because each member advertises one address to all peers:

  quorate jepsen run --hosts netns --node 'python3 etcd.py node' --client 'python3 etcd.py client'
"""

import base64
import json
import os
import sys
import urllib.request


def node():
    own, listen = os.environ["QUORATE_LAB_PEER_LISTEN"], os.environ["QUORATE_LAB_LISTEN"]
    number, count = int(os.environ["QUORATE_LAB_NODE"]), int(os.environ["QUORATE_LAB_NODES"])
    others = [n for n in range(1, count + 1) if n != number]
    peers = dict(zip(others, os.environ["QUORATE_LAB_PEERS"].split(), strict=True))
    peers[number] = own
    cluster = ",".join(f"n{n}=http://{peers[n]}" for n in sorted(peers))
    os.execvp(
        "etcd",
        [
            "etcd",
            f"--name=n{number}",
            f"--data-dir={os.environ['QUORATE_LAB_DIR']}/etcd",
            f"--listen-client-urls=http://{listen}",
            f"--advertise-client-urls=http://{listen}",
            f"--listen-peer-urls=http://{own}",
            f"--initial-advertise-peer-urls=http://{own}",
            f"--initial-cluster={cluster}",
            "--initial-cluster-state=new",
            "--heartbeat-interval=60",
            "--election-timeout=300",
        ],
    )


def encode(value):
    return base64.b64encode(str(value).encode()).decode()


def call(path, body):
    request = urllib.request.Request(f"http://{os.environ['QUORATE_LAB_HOME']}/v3/{path}", json.dumps(body).encode())
    with urllib.request.urlopen(request, timeout=1.5) as response:
        return json.load(response)


def respond(op):
    if op["f"] == "leader":
        leader = call("maintenance/status", {}).get("leader")
        names = [member["name"] for member in call("cluster/member/list", {})["members"] if member["ID"] == leader]
        return {"type": "ok", "value": int(names[0][1:])} if names else {"type": "fail", "error": "no leader"}
    key = encode(f"key/{op['key']}")
    if op["f"] == "read":
        found = call("kv/range", {"key": key}).get("kvs", [])
        return {"type": "ok", "value": int(base64.b64decode(found[0]["value"])) if found else None}
    if op["f"] == "write":
        call("kv/put", {"key": key, "value": encode(op["value"])})
        return {"type": "ok"}
    old, new = op["value"]
    done = call(
        "kv/txn",
        {
            "compare": [{"key": key, "target": "VALUE", "value": encode(old)}],
            "success": [{"requestPut": {"key": key, "value": encode(new)}}],
        },
    )
    return {"type": "ok" if done.get("succeeded") else "fail"}


def client():
    for line in sys.stdin:
        op = json.loads(line)
        try:
            response = respond(op)
        except OSError as error:
            refused = isinstance(getattr(error, "reason", None), ConnectionRefusedError)
            kind = "fail" if op["f"] == "read" or refused else "info"
            response = {"type": kind, "error": type(error).__name__}
        print(json.dumps(response), flush=True)


{"node": node, "client": client}[sys.argv[1]]()
