"""A temporary three-node Cassandra cluster.

It has Cassandra's defaults, except for what three nodes on one machine need: separate loopback addresses, a
small heap, preassigned tokens, and no waiting for peers at startup.
"""

import json
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from ports import free_ports

from harness.load import ForeignTarget, Load
from harness.processes import BenchmarkError, background, wait_until

# Nodes identify each other by address only, so all use the same ports.
ADDRESSES = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
READY_MAX_SECONDS = 300
# The internals of Java 17 that the daemon uses.
OPENS = [
    *(f"java.base/java.{name}" for name in ("io", "lang", "lang.module", "lang.reflect", "nio", "util")),
    *(
        f"java.base/jdk.internal.{name}"
        for name in ("loader", "math", "module", "ref", "reflect", "util.jar")
    ),
    "java.base/sun.nio.ch",
    "jdk.management/com.sun.management.internal",
]
EXPORTS = [
    "java.base/java.lang.ref",
    "java.base/jdk.internal.misc",
    "java.management.rmi/com.sun.jmx.remote.internal.rmi",
    "java.rmi/sun.rmi.registry",
    "java.rmi/sun.rmi.server",
    "java.sql/java.sql",
    "jdk.unsupported/sun.misc",
]
JAVA_OPTIONS = [
    "-Xss256k",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=300",
    "-XX:+ParallelRefProcEnabled",
    "-XX:+PerfDisableSharedMem",
    "-Djava.net.preferIPv4Stack=true",
    "-Djdk.attach.allowAttachSelf=true",
    "-Dio.netty.tryReflectionSetAccessible=true",
    "-Dcassandra.ring_delay_ms=1000",
    "-Dcassandra.skip_wait_for_gossip_to_settle=0",
    "-Dcassandra-foreground=yes",
    *(f"--add-opens={name}=ALL-UNNAMED" for name in OPENS),
    *(f"--add-exports={name}=ALL-UNNAMED" for name in EXPORTS),
]


def configuration(node: int, storage_port: int, client_port: int, is_durable: bool) -> dict[str, object]:
    """Returns the settings that differ from the defaults or have none."""
    seeds = ",".join(f"{address}:{storage_port}" for address in ADDRESSES)
    periodic = {"commitlog_sync": "periodic", "commitlog_sync_period": "10000ms"}
    return {
        "cluster_name": "side-by-side",
        "partitioner": "org.apache.cassandra.dht.Murmur3Partitioner",
        "endpoint_snitch": "SimpleSnitch",
        "num_tokens": 1,
        # With preassigned tokens, nodes can join without coordination.
        "initial_token": str(-(2**63) + node * (2**64 // len(ADDRESSES))),
        "listen_address": ADDRESSES[node],
        "rpc_address": ADDRESSES[node],
        "storage_port": storage_port,
        "native_transport_port": client_port,
        "start_native_transport": True,
        "seed_provider": [
            {
                "class_name": "org.apache.cassandra.locator.SimpleSeedProvider",
                "parameters": [{"seeds": seeds}],
            }
        ],
        **({"commitlog_sync": "batch"} if is_durable else periodic),
    }


@contextmanager
def local_cassandra(jars: str, generator: str, heap_mib: int, is_durable: bool) -> Iterator[ForeignTarget]:
    """Starts the nodes, and waits until all accept a write. Durable nodes sync before each response."""
    agent = next(Path(jars).glob("jamm-*.jar"), None)
    if not agent:
        raise BenchmarkError(f"invalid directory of Cassandra's jars: {jars} has no jamm-*.jar")
    storage_port, client_port = free_ports(2)
    with tempfile.TemporaryDirectory(prefix="quorate-speed-") as directory, ExitStack() as stack:
        logging = Path(directory, "logback.xml")
        logging.write_text('<configuration><root level="OFF"/></configuration>')
        processes = []
        for node in range(len(ADDRESSES)):
            # JSON is valid YAML.
            file = Path(directory, f"{node}.yaml")
            file.write_text(json.dumps(configuration(node, storage_port, client_port, is_durable)))
            command = ["java", *JAVA_OPTIONS, f"-Xms{heap_mib}M", f"-Xmx{heap_mib}M", f"-javaagent:{agent}"]
            command += [f"-Dcassandra.config={file.as_uri()}", f"-Dcassandra.storagedir={directory}/{node}"]
            command += [f"-Dlogback.configurationFile={logging}", "-cp", f"{jars}/*"]
            command += ["org.apache.cassandra.service.CassandraDaemon"]
            processes.append(stack.enter_context(background(command)))
            stack.callback(processes[-1].kill)
        endpoints = [f"{address}:{client_port}" for address in ADDRESSES]
        target = ForeignTarget(generator, "cassandra", endpoints, [process.pid for process in processes])

        def is_ready() -> bool:
            if any(process.poll() is not None for process in processes):
                raise BenchmarkError("failed to start Cassandra: a node has exited; it needs Java 17")
            try:
                Load(level="eventual:one", keys=1).fill(target)
            except BenchmarkError:
                return False
            return True

        wait_until("Cassandra to accept a write", is_ready, READY_MAX_SECONDS)
        yield target
