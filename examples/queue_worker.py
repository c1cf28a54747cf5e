"""A worker for `queue.rs`. Usage: python3 queue_worker.py HOST:PORT [HOST:PORT ...]"""

import contextlib
import http.client
import json
import random
import sys
import time
import uuid
from typing import Any

TURN_SECS = 30  # Keep this below the timeouts of your proxies.
RETRY_SECS = 50  # By default, the cluster keeps a key for at least a minute.


def call(nodes: list[str], method: str, **arguments: object) -> Any:
    """Calls a method exactly once, by resending it with the same key until a node has the result."""
    headers = {"Idempotency-Key": str(uuid.uuid4())}
    deadline = time.monotonic() + RETRY_SECS
    while time.monotonic() < deadline:
        connection = http.client.HTTPConnection(random.choice(nodes), timeout=TURN_SECS + 10)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("POST", f"/api/{method}", json.dumps(arguments), headers)
            response = connection.getresponse()
            if response.status == 200:
                return json.load(response)
            if response.status == 409:
                # No turn came, so nothing was sent. Keep the key, in case an earlier attempt still arrives.
                deadline = time.monotonic() + RETRY_SECS
                continue
            if response.status not in (502, 503, 504):
                raise RuntimeError(response.read().decode())
        time.sleep(0.1)
    raise TimeoutError(f"the outcome of {method} is unknown")


if __name__ == "__main__":
    addrs = sys.argv[1:] or ["127.0.0.1:8031"]
    while True:
        try:
            job = call(addrs, f"take?turn={TURN_SECS}s", lease={"secs": 300, "nanos": 0})
        except TimeoutError as error:
            print(error, file=sys.stderr)  # If it took a job, the lease will expire.
            continue
        if job:
            is_finished = call(addrs, "finish", id=job["id"], attempt=job["attempt"])
            print(json.dumps({**job, "finished": is_finished}), flush=True)
