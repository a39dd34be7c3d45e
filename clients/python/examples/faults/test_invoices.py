"""A lock without fencing. Try `quorate dev test -- pytest test_invoices.py`, and again with FIXED=1."""

import os
import uuid
from concurrent.futures import ThreadPoolExecutor

import quorate


def next_number_unfenced(client, key):
    with client.lock(f"locks/{key}", ttl=2):
        number = int(client.get(key).text) + 1
        client.put(key, str(number))
        return number


def next_number_fenced(client, key):
    while True:
        try:
            with client.lock(f"locks/{key}", ttl=2) as lock:
                number = int(client.get(key).text) + 1
                lock.put(key, str(number))
                return number
        except quorate.LockLostError:
            continue


next_number = next_number_fenced if os.environ.get("FIXED") else next_number_unfenced


def test_invoice_numbers_are_unique():
    key = f"invoices/{uuid.uuid4()}"

    def issue(_):
        with quorate.connect(timeout=20) as client:
            return next_number(client, key)

    with quorate.connect() as client, ThreadPoolExecutor() as pool:
        client.put(key, "0")
        assert len(set(pool.map(issue, range(2)))) == 2
