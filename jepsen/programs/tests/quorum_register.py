"""Replicated registers with majority quorums (ABD), and injected bugs that `sixbells-test` must catch.

Usage: quorum_register.py BUG ID DATA_DIR CLIENT_PORT PEER_PORT PORT_OF_NODE_1 PORT_OF_NODE_2 ...

BUG is one of:
  none          The registers are linearizable and durable.
  stale-leader  Node 1 reads from its own copy if it has no quorum, as a deposed leader would.
  memory        Nothing is stored on disk. A node that restarts copies its peers' registers.
"""

import asyncio
import itertools
import json
import sys
import time
from pathlib import Path
from typing import Any

QUORUM_TIMEOUT_SECS = 0.7

# A version, which orders the writes, and a value.
Register = list[Any]
EMPTY: Register = [[0, 0, 0], None]


class Node:
    def __init__(self, bug: str, node_id: int, log: Path, peer_count: int) -> None:
        self.bug = bug
        self.id = node_id
        self.peer_count = peer_count
        self.peers: dict[int, asyncio.StreamWriter] = {}
        self.replies: dict[int, asyncio.Queue[Any]] = {}
        self.request_ids = itertools.count()

        lines = log.read_text().split("\n")[:-1] if log.exists() else []
        self.registers: dict[str, Register] = dict(json.loads(line) for line in lines)
        self.log = log.open("a", buffering=1)

    def merge(self, registers: dict[str, Register]) -> None:
        for key, register in registers.items():
            if register[0] > self.registers.get(key, EMPTY)[0]:
                self.registers[key] = register
                if self.bug != "memory":
                    self.log.write(json.dumps([key, register]) + "\n")

    async def exchange(self, key: str | None, registers: dict[str, Register], needed: int) -> None:
        """Sends `registers` to the peers, and merges what `needed` of them have for `key`, or for all keys."""
        request_id = next(self.request_ids)
        replies = self.replies[request_id] = asyncio.Queue()
        for peer in self.peers.values():
            peer.write(json.dumps([request_id, key, registers]).encode() + b"\n")
        try:
            for _ in range(needed):
                self.merge(await asyncio.wait_for(replies.get(), QUORUM_TIMEOUT_SECS))
        finally:
            del self.replies[request_id]

    async def access(self, key: str, new_value: int | None) -> Any:
        """Reads a register, or writes it if there is a `new_value`."""
        needed = (self.peer_count + 1) // 2
        await self.exchange(key, {}, needed)
        register = self.registers.get(key, EMPTY)
        if new_value is not None:
            register = [[register[0][0] + 1, self.id, time.time_ns()], new_value]
            self.merge({key: register})

        await self.exchange(key, {key: register}, needed)
        return register[1]

    async def serve_client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serves `/KEY` and `/KEY/VALUE`."""
        request = await reader.readuntil(b"\r\n\r\n")
        _, key, *values = request.split()[1].decode().split("/")
        status, value = 200, None
        try:
            value = await self.access(key, int(values[0]) if values else None)
        except asyncio.TimeoutError:
            if self.bug == "stale-leader" and self.id == 1 and not values:
                value = self.registers.get(key, EMPTY)[1]
            else:
                status = 504
        writer.write(f"HTTP/1.0 {status} -\r\n\r\n{json.dumps(value)}".encode())
        writer.close()

    async def serve_peer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async for line in reader:
            request_id, key, registers = json.loads(line)
            self.merge(registers)
            found = self.registers if key is None else {key: self.registers.get(key, EMPTY)}
            writer.write(json.dumps([request_id, found]).encode() + b"\n")

    async def stay_connected(self, port: int) -> None:
        while True:
            try:
                reader, self.peers[port] = await asyncio.open_connection("127.0.0.1", port)
                async for line in reader:
                    request_id, registers = json.loads(line)
                    if request_id in self.replies:
                        self.replies[request_id].put_nowait(registers)
            except (OSError, ValueError):
                pass
            self.peers.pop(port, None)
            await asyncio.sleep(0.1)

    async def copy_from_peers(self) -> None:
        while True:
            try:
                return await self.exchange(None, {}, self.peer_count)
            except asyncio.TimeoutError:
                pass


async def main() -> None:
    bug, node_id, data_dir, client_port, peer_port, *ports = sys.argv[1:]
    del ports[int(node_id) - 1]
    node = Node(bug, int(node_id), Path(data_dir, "log"), len(ports))

    await asyncio.start_server(node.serve_peer, "127.0.0.1", peer_port)
    connections = [asyncio.create_task(node.stay_connected(int(port))) for port in ports]
    if bug == "memory":
        await node.copy_from_peers()
    await asyncio.start_server(node.serve_client, "127.0.0.1", client_port)
    await asyncio.gather(*connections)


asyncio.run(main())
