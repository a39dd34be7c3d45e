"""A lost update. Try `quorate dev test -- pytest test_stock.py`, and again with FIXED=1."""

import os
import uuid

import quorate


def sell_blindly(client, key):
    left = int(client.get(key, level="eventual:one").text)
    client.put(key, str(left - 1), level="eventual:one")


def sell_with_cas(client, key):
    while True:
        got = client.get(key)
        if client.cas(key, str(int(got.text) - 1), revision=got.revision):
            return


sell, level = (sell_with_cas, "linearizable") if os.environ.get("FIXED") else (sell_blindly, "eventual:all")


def test_every_sale_reduces_the_stock():
    key = f"stock/{uuid.uuid4()}"
    with quorate.connect() as shop, quorate.connect() as warehouse:
        warehouse.put(key, "10", level=level)
        for client in (shop, warehouse, shop, warehouse):
            sell(client, key)
        assert warehouse.get(key, level=level).values == (b"6",)
