"""The Python driver of the conformance scenario. clients/conformance/README.md defines its commands."""

import json
import sys
import time
from pathlib import Path

import quorate
from quorate import Change, Compare, FieldValue


def wait_at(gate):
    """Creates a file, and waits until the test removes it."""
    gate.touch()
    while gate.exists():
        time.sleep(0.005)


class Driver:
    """Has one method per command."""

    def run(self, op, keyspace, **arguments):
        if op != "connect":
            self.client = self.connection.keyspace(keyspace)
        return getattr(self, op)(**arguments)

    def connect(self, timeout_ms, token=None, token_file=None, **options):
        self.connection = quorate.connect(
            timeout=timeout_ms / 1000, access_token=token or None, access_token_file=token_file, **options
        )

    def put(self, key, value, level=None):
        return self.client.put(key, value, level=level).revision

    def get(self, key, level=None):
        return self.client.get(key, level=level).text

    def served(self, key, level, value=None):
        done = (
            self.client.get(key, level=level) if value is None else self.client.put(key, value, level=level)
        )
        return done.receipt.rung

    def merge(self, key, value, level=None, ttl_ms=None, gate=None):
        merged = []

        def union(values):
            if gate and not merged:
                wait_at(Path(gate))
            items = {item for text in (value, *map(bytes.decode, values)) for item in text.split(",")}
            merged.append(",".join(sorted(items - {""})))
            return merged[-1]

        self.client.read_modify_write(key, union, level=level, ttl=ttl_ms and ttl_ms / 1000)
        return merged[-1]

    def typed(self, key):
        return state_of(self.client.get(key).typed)

    def read(self, key, reader, revision):
        client = self.client
        if reader == "get":
            got = client.get(key)
            return shown(got, len(got.siblings))
        if reader in ("watch", "previous"):
            with client.watch(key, from_revision=revision, previous=True) as watch:
                event = next(watch)
            return shown(event.entry, len(event.siblings)) if reader == "watch" else shown(event.previous)
        readers = {
            "scan": lambda: next(iter(client.scan(key))),
            "list": lambda: next(client.list(key)),
            "query": lambda: next(iter(client.query("by-key", key))),
            "transaction": lambda: client.transaction(then=[quorate.Get(key)]).entries[0],
            "condition": lambda: client.cas(key, "", absent=True).current,
            "history": lambda: client.history(key).versions[0].entry,
        }
        return shown(readers[reader]())

    def update(self, key, change):
        return state_of(self.client.update(key, change_of(change)).typed)

    def transaction(self, compare=(), then=(), otherwise=()):
        conditions = (condition(*item) for item in compare)
        done = self.client.transaction(conditions, map(operation, then), map(operation, otherwise))
        return [done.succeeded, [entry and entry.text for entry in done.entries]]

    def query(self, key, spans, **options):
        match = [low if low is not None and low == high else quorate.Span(low, high) for low, high in spans]
        return [entry.key_text for entry in self.client.query(key, match, **options)]

    def campaign(self, key, value, ttl_ms=60_000):
        self.lock = self.client.election(key).campaign(value, ttl=ttl_ms / 1000)
        return self.lock.token

    def leader(self, key):
        entry = self.client.election(key).leader()
        return entry and entry.text

    def observe(self, key):
        self.leaders = self.client.election(key).observe()

    def next_leader(self):
        entry = next(self.leaders)
        return entry and entry.text

    def is_lost(self):
        return self.lock.is_lost

    def fenced_put(self, key, value):
        try:
            return bool(self.lock.put(key, value))
        except quorate.LockLostError:
            return False

    def unlock(self):
        self.lock.unlock()

    def follow(self, key, cache_dir, max_age_ms, layers=()):
        self.config = self.client.live_config(
            key, validate, layers=layers, cache_dir=cache_dir, cache_max_age=max_age_ms / 1000
        )

    def values(self):
        return {name: value.decode() for name, value in self.config.values.items()}

    def instance(self):
        return self.config.instance

    def is_cached(self):
        return self.config.is_cached

    def describe(self):
        return repr([self.config, self.config.values])

    def report(self, value):
        return self.config.report_failure(value) if value else self.config.report_healthy()

    def unfollow(self):
        self.config.close()


def validate(values):
    if "reject" in values:
        raise ValueError(values.text("reject"))


def condition(key, state):
    if isinstance(state, bool):
        return Compare(key, present=state, absent=not state)
    return Compare(key, value=state) if isinstance(state, str) else Compare(key, revision=state)


def operation(step):
    if "put" in step:
        return quorate.Put(step["put"], step["value"], step["ttl"] / 1000 if "ttl" in step else None)
    return quorate.Get(step["get"]) if "get" in step else quorate.Delete(step["delete"])


def change_of(change):
    [(kind, argument)] = change.items()
    return {
        "increment": Change.increment,
        "put": Change.put,
        "putLatest": Change.put_latest,
        "delete": lambda _: Change.delete(),
        "add": lambda elements: Change.add(*elements),
        "remove": lambda elements: Change.remove(*elements),
        "fields": lambda fields: Change.fields({name: change_of(item) for name, item in fields.items()}),
    }[kind](argument)


def shown(entry, siblings=None):
    contents = entry.value.hex() if entry.typed is None else state_of(entry.typed)
    expires_at = int(entry.expires_at.timestamp()) if entry.expires_at else 0
    return [contents, entry.siblings if siblings is None else siblings, entry.revision, expires_at]


def state_of(typed):
    if isinstance(typed, FieldValue):
        return (
            typed.values[0].decode()
            if typed.values
            else state_of(typed.elements or typed.fields or typed.counter)
        )
    if isinstance(typed, dict):
        return {name.decode(): state_of(field) for name, field in typed.items()}
    return sorted(map(bytes.decode, typed)) if isinstance(typed, frozenset) else typed


if __name__ == "__main__":
    driver = Driver()
    for line in sys.stdin:
        try:
            response = {"result": driver.run(**json.loads(line))}
        except quorate.ClientError as error:
            response = {"error": str(error), "reason": error.reason, "effect": str(error.effect)}
        print(json.dumps(response), flush=True)
