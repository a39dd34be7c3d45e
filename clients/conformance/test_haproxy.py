"""packaging/haproxy.cfg sends HTTP and OFREP callers to the majority, or else to any node that is ready."""

import contextlib
import http.client
import json
import socket
import subprocess

import pytest

from balancer import Balancer
from name_server import NameServer
from processes import CLIENTS, DEADLINE_SECONDS, eventually

# More than there are nodes, so that round robin alone does not pass.
CONSECUTIVE_REQUESTS = 6


@contextlib.contextmanager
def running_proxy(tmp_path, replacements):
    """Runs HAProxy with an edited example, and returns a function that sends it a request."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        config = (CLIENTS.parent / "packaging/haproxy.cfg").read_text()
        for old, new in replacements.items():
            assert old in config
            config = config.replace(old, new)
        assert config.count("bind 127.0.0.1:8080") == 1
        path = tmp_path / "haproxy.cfg"
        path.write_text(config.replace("bind 127.0.0.1:8080", f"bind fd@{listener.fileno()}"))
        process = subprocess.Popen(["haproxy", "-db", "-f", path], pass_fds=[listener.fileno()])
        address = listener.getsockname()

    def send(method, target, body=None, **headers):
        connection = http.client.HTTPConnection(*address, timeout=DEADLINE_SECONDS)
        try:
            connection.request(method, target, body, headers)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    try:
        yield send
    finally:
        process.kill()
        process.wait()


def addresses_of(cluster):
    return {f"node-{number}:7451": node["http"] for number, node in cluster.nodes.items()}


@pytest.fixture
def proxy(plain_cluster, tmp_path):
    with running_proxy(tmp_path, addresses_of(plain_cluster)) as send:
        yield send


@pytest.mark.slow
def test_a_node_is_followed_to_a_new_address_while_others_have_no_name(plain_cluster, tmp_path):
    with NameServer() as name_server, running_proxy(tmp_path, {}) as send:
        for host in ("127.0.0.11", "127.0.0.12"):
            with Balancer([plain_cluster.nodes[1]["http"]], host, 7451) as relay:
                name_server.names["node-1"] = [host]
                eventually(lambda relay=relay: relay.accepted > 0, True)
                eventually(lambda: send("GET", "/readyz")[0], 200)


@pytest.mark.slow
def test_callers_authenticate_through_tls_to_the_nodes(cluster, tmp_path):
    tls = {"# default-server ssl": "default-server ssl", "/etc/quorate/certs": str(cluster.ca_only)}
    with running_proxy(tmp_path, addresses_of(cluster) | tls) as send:
        eventually(
            lambda: send("PUT", "/v1/kv/proxied", "v", authorization=f"Bearer {cluster.token}")[0], 204
        )
        assert send("PUT", "/v1/kv/proxied", "v")[0] == 401


@pytest.mark.slow
def test_callers_reach_the_majority_or_else_a_ready_node(plain_cluster, proxy):
    def always(request, expected):
        eventually(lambda: all(request() == expected for _ in range(CONSECUTIVE_REQUESTS)), True)

    def set_flag(value):
        command = [plain_cluster.program, "flag", "set", "checkout", value, "--timeout", "60s"]
        command += ["--endpoints", ",".join(plain_cluster.endpoints_from(1)[1:])]
        subprocess.run(command, env=plain_cluster.environment, check=True)

    def flag():
        status, body = proxy("POST", "/ofrep/v1/evaluate/flags/checkout", "{}")
        return json.loads(body)["value"] if status == 200 else status

    def put(level):
        return lambda: proxy("PUT", f"/v1/kv/proxied?level={level}&timeout=1s", "v")[0]

    set_flag("false")
    always(flag, False)
    with plain_cluster.partitioned(1):
        set_flag("true")
        always(flag, True)  # The isolated node would serve the old value.
        always(put("linearizable"), 204)
    with plain_cluster.partitioned(*plain_cluster.nodes):
        # These requests take long enough for every node to fail its check for a majority.
        always(lambda: put("linearizable")() in (503, 504), True)
        always(put("eventual:one"), 204)
        always(lambda: isinstance(flag(), bool), True)
    always(put("linearizable"), 204)
