"""A forked process gets its own client ID and connections, and does not affect the parent's."""

import os
import subprocess
import sys
import textwrap
import threading
import time

import pytest

import quorate
from quorate._fork import calls
from quorate._proto import kv_pb2 as kv

pytestmark = pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork on this system")

PROGRAM_SECONDS_MAX = 60
PRELUDE = """
import asyncio, os, signal, sys, quorate, quorate.aio

ENDPOINTS, PREFIX = sys.argv[1:]

def in_children(work, count=3):
    # The children exit normally, running finalizers. Returns their exit codes.
    children = []
    for number in range(count):
        children.append(os.fork())
        if children[-1] == 0:
            signal.alarm(20)
            sys.exit(work(number))
    return sorted(os.waitstatus_to_exitcode(os.waitpid(it, 0)[1]) for it in children)
"""


@pytest.fixture
def run(cluster, request):
    """Runs a program in a new interpreter, whose gRPC state no other test has touched."""

    def run(program):
        arguments = [PRELUDE + textwrap.dedent(program), ",".join(cluster.endpoints), f"{request.node.name}/"]
        command = [sys.executable, "-c", *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PROGRAM_SECONDS_MAX)
        assert done.returncode == 0, done.stderr

    return run


@pytest.mark.parametrize("is_used", [False, True])
def test_every_write_of_forked_workers_is_stored(run, is_used):
    run(f"""
        client = quorate.connect(ENDPOINTS)
        if {is_used}:
            client.put("before", "v")

        def work(number):
            for order in range(10):
                assert not client.put(f"{{PREFIX}}{{number}}/{{order}}", "paid").receipt.replayed
            client.close()

        assert in_children(work) == [0, 0, 0]
        assert len(list(client.scan(PREFIX))) == 30
    """)


@pytest.mark.parametrize("is_used", [False, True])
def test_every_write_of_forked_asyncio_workers_is_stored(run, is_used):
    run(f"""
        client, loop = quorate.aio.connect(ENDPOINTS), asyncio.new_event_loop()
        if {is_used}:
            loop.run_until_complete(client.put("before", "v"))

        async def work(number):
            async with client, client.watch(f"{{PREFIX}}{{number}}/") as watch:
                for order in range(10):
                    await client.put(f"{{PREFIX}}{{number}}/{{order}}", str(order))
                    assert (await watch.next(timeout=10)).text == str(order)

        async def count():
            async with client:
                return len([entry async for entry in client.scan(PREFIX)])

        assert in_children(lambda number: asyncio.run(work(number))) == [0, 0, 0]
        assert loop.run_until_complete(count()) == 30
    """)


def test_one_of_three_forked_workers_gets_a_lock(run):
    run("""
        client = quorate.connect(ENDPOINTS)

        def work(number):
            try:
                client.lock(PREFIX, ttl=60, wait=0)
            except quorate.LockTakenError:
                return 7

        assert in_children(work) == [0, 7, 7]
    """)


def test_child_does_not_release_the_parent_lock_and_resumes_a_watch(run):
    run("""
        client = quorate.connect(ENDPOINTS)

        def work(number):
            assert lock.lease.is_lost
            client.put(PREFIX + "key", "from the child")
            assert watch.next(timeout=10).text == "from the child"

        with client.lock(PREFIX + "lock") as lock, client.watch(key=PREFIX + "key") as watch:
            assert in_children(work, 1) == [0]
            lock.lease.check()
            assert client.get(PREFIX + "lock")
            assert watch.next(timeout=10).text == "from the child"
    """)


def test_a_fork_waits_for_the_call_of_another_thread(node):
    has_arrived, is_answered = threading.Event(), threading.Event()

    def slowly(request, context):
        has_arrived.set()
        time.sleep(0.2)
        is_answered.set()
        return kv.PutResponse()

    with quorate.connect(node(slowly).endpoint) as client:
        writer = threading.Thread(target=client.put, args=["k", "v"])
        writer.start()
        has_arrived.wait()
        # Call the fork hooks directly: this process runs a gRPC server and must not fork.
        calls.pause()
        calls.resume()
        assert is_answered.is_set()
        writer.join()


def test_live_configuration_resumes_as_a_new_instance(run):
    run("""
        import time

        client = quorate.connect(ENDPOINTS)
        config = client.live_config(PREFIX)
        parent = config.instance

        def follow(number):
            client.put(f"{PREFIX}{number}", "")
            while str(number) not in config.values:
                time.sleep(0.02)
            config.close()
            return config.instance == parent

        time.sleep(0.2)  # Lets the watches start.
        assert in_children(follow) == [0, 0, 0]
        assert follow("parent")
    """)
