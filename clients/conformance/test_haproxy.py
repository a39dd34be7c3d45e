"""packaging/haproxy.cfg sends HTTP and OFREP callers to the majority, or else to any node that is ready."""

import http.client
import json
import socket
import subprocess

import pytest

from processes import CLIENTS, DEADLINE_SECONDS, eventually

# More than there are nodes, so that round robin alone does not pass.
CONSECUTIVE_REQUESTS = 6


@pytest.fixture
def proxy(plain_cluster, tmp_path):
    """Runs HAProxy with the cluster's addresses, and returns a function that sends it a request."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        config = (CLIENTS.parent / "packaging/haproxy.cfg").read_text()
        for number, node in plain_cluster.nodes.items():
            config = config.replace(f"node-{number}:7451", node["http"])
        assert config.count("bind 127.0.0.1:8080") == 1 and ":7451" not in config
        path = tmp_path / "haproxy.cfg"
        path.write_text(config.replace("bind 127.0.0.1:8080", f"bind fd@{listener.fileno()}"))
        process = subprocess.Popen(["haproxy", "-db", "-f", path], pass_fds=[listener.fileno()])
        address = listener.getsockname()

    def send(method, target, body=None):
        connection = http.client.HTTPConnection(*address, timeout=DEADLINE_SECONDS)
        try:
            connection.request(method, target, body)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    yield send
    process.kill()
    process.wait()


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
