"""The asyncio client. It has the same API as `quorate`, with coroutines in place of blocking calls.

```python
import asyncio
import quorate.aio

async def main():
    async with quorate.aio.connect() as client:
        await client.put("greeting", "hello")

asyncio.run(main())
```
"""

from ._client import Client, Scan, Session, connect
from ._config import LiveConfig
from ._elections import Election
from ._leases import Lease, Lock
from ._watch import Watch

__all__ = ["Client", "Election", "Lease", "LiveConfig", "Lock", "Scan", "Session", "Watch", "connect"]
