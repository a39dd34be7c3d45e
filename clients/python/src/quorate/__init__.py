"""Client for Quorate, a distributed key-value store with per-request consistency levels.

```python
import quorate

with quorate.connect("127.0.0.1:7450") as client:
    client.put("greeting", "hello")
    print(client.get("greeting").text)
```

`quorate.aio` provides the same API for asyncio.
"""

import pkgutil as _pkgutil

from ._changes import Change
from ._config_state import ConfigValues
from ._errors import (
    ClientError,
    Effect,
    Fate,
    FieldViolation,
    InvalidError,
    LeaseLostError,
    LockLostError,
    LockTakenError,
    LostError,
    RequestId,
    ServerError,
)
from ._operations import Compare, Delete, Get, Put
from ._responses import (
    Deleted,
    Entry,
    FieldValue,
    Got,
    History,
    Listed,
    Outcome,
    Receipt,
    ScanPage,
    Swapped,
    Touched,
    TransactionResult,
    Updated,
    Version,
    WatchEvent,
    WatchPosition,
    Written,
)
from ._sync._client import Client, Scan, Session, connect
from ._sync._config import LiveConfig
from ._sync._elections import Election
from ._sync._leases import Lease, Lock
from ._sync._watch import Watch
from ._terms import Span

# Stubs that a program generates from the .proto files form the package `quorate.v1`, in another directory.
__path__ = _pkgutil.extend_path(__path__, __name__)

__all__ = [
    "Change",
    "Client",
    "ClientError",
    "Compare",
    "ConfigValues",
    "Delete",
    "Deleted",
    "Effect",
    "Election",
    "Entry",
    "Fate",
    "FieldValue",
    "FieldViolation",
    "Get",
    "Got",
    "History",
    "InvalidError",
    "Lease",
    "LeaseLostError",
    "Listed",
    "LiveConfig",
    "Lock",
    "LockLostError",
    "LockTakenError",
    "LostError",
    "Outcome",
    "Put",
    "Receipt",
    "RequestId",
    "Scan",
    "ScanPage",
    "ServerError",
    "Session",
    "Span",
    "Swapped",
    "Touched",
    "TransactionResult",
    "Updated",
    "Version",
    "Watch",
    "WatchEvent",
    "WatchPosition",
    "Written",
    "connect",
]
