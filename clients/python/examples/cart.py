"""A shopping cart that stays writable in a partition. Usage: cart.py USER [ITEM]"""

import json
import sys

import quorate

LEVEL = "linearizable@500ms > eventual:one"


def union(values, *added):
    return sorted({*added, *(item for value in values for item in json.loads(value))})


def add(client, user, item):
    items = []

    def merge(values):
        items[:] = union(values, item)
        return json.dumps(items)

    client.read_modify_write(f"cart/{user}", merge, level=LEVEL)
    return items


def read(client, user):
    return union(client.get(f"cart/{user}", level=LEVEL).values)


if __name__ == "__main__":
    with quorate.connect() as client:
        action = add if len(sys.argv) > 2 else read
        print(",".join(action(client, *sys.argv[1:])))
