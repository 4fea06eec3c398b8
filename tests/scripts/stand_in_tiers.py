"""The host, disk and peer tiers of vLLM's offloading connector, for a stand-in engine.

As in vLLM, the host tier also holds the blocks that are on the GPU, and its events have no tokens. Files are never
touched or deleted, their names depend on the prompt and its salt alone, and an exit leaves the shared memory behind.
A pull goes from one host tier to another, and its request waits a long time for a source that is dead or hangs.
"""

import asyncio
import collections
import contextlib
import itertools
import json
import pathlib
import time
from typing import Any

from stand_in_cache import Publisher

HANDSHAKE_SECONDS = 0.05
DEAD_SOURCE_SECONDS, HANGING_SOURCE_SECONDS = 5, 30


class Tiers:
    def __init__(self, flag: str | None, block_bytes: int, publisher: Publisher | None) -> None:
        config = json.loads(flag or "{}")
        options = config.get("kv_connector_extra_config", {})
        self.size, self.block_bytes = options.get("cpu_bytes_to_use", 0) // block_bytes, block_bytes
        secondary = options.get("secondary_tiers", [])
        self.roots = [pathlib.Path(tier["root_dir"]) for tier in secondary if tier["type"] == "fs"]
        self.peer = next((tier for tier in secondary if tier["type"] == "p2p"), None)
        self.network = asyncio.Lock()
        # The time from which each source can be pulled from.
        self.sessions: dict[tuple[str, int], float] = {}
        self.publisher = publisher
        # The least recently used block comes first.
        self.host: collections.OrderedDict[int, None] = collections.OrderedDict()
        if "engine_id" in config:
            pathlib.Path(f"/dev/shm/vllm_offload_{config['engine_id']}.mmap").touch()

    async def listen(self, rank: int) -> None:
        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer):
                keys = json.loads(await reader.read())
                writer.write(b"%d" % sum(1 for _ in itertools.takewhile(self.host.__contains__, keys)))

        if self.peer:
            self.server = await asyncio.start_server(answer, self.peer["host"], self.peer["port"] + rank)

    async def pull(self, source: dict[str, Any], keys: list[int], blocks_per_second: float) -> None:
        """Copies the blocks that follow its own ones from another engine."""
        # Like vLLM 0.36, it connects when a request first names a source, and does not wait for the handshake.
        address = (source["remote_host"], source["remote_port"])
        if time.monotonic() < self.sessions.setdefault(address, time.monotonic() + HANDSHAKE_SECONDS):
            return

        missing = list(itertools.dropwhile(self.host.__contains__, keys[: self.size]))
        if not missing or not self.peer:
            return
        try:
            reader, writer = await asyncio.open_connection(*address)
            with contextlib.closing(writer):
                writer.write(json.dumps(missing).encode())
                writer.write_eof()
                found = int(await asyncio.wait_for(reader.read(), HANGING_SOURCE_SECONDS))
        except (OSError, ValueError):
            await asyncio.sleep(DEAD_SOURCE_SECONDS)
            return
        async with self.network:
            await asyncio.sleep(found / blocks_per_second)
        self.keep(missing[:found])

    def files(self, key: int) -> list[pathlib.Path]:
        return [root / f"model_r0/{key % 4096:03x}/00_g0/{key:064x}.bin" for root in self.roots]

    def publish(self, kind: str, medium: str, keys: list[int]) -> None:
        if self.publisher and keys:
            self.publisher.send([{"type": kind, "medium": medium, "block_hashes": keys, "token_ids": []}])

    def load(self, keys: list[int]) -> tuple[int, int]:
        """Returns how many of the first blocks the tiers have, and how many of those were read from disk."""
        found, read = 0, []
        for key in keys[: self.size]:
            if key not in self.host:
                if not any(file.exists() for file in self.files(key)):
                    break
                read.append(key)
            found += 1
        self.keep(keys[:found])
        return found, len(read)

    def keep(self, keys: list[int]) -> list[int]:
        """Makes a prompt the most recently used one in host memory, and returns the blocks that were not there."""
        new = [key for key in keys if key not in self.host]
        for key in reversed(keys):
            self.host[key] = None
            self.host.move_to_end(key)
        evicted = [self.host.popitem(last=False)[0] for _ in range(len(self.host) - self.size)]
        self.publish("BlockRemoved", "CPU", evicted)
        self.publish("BlockStored", "CPU", new)
        return new

    def store(self, keys: list[int]) -> None:
        new = self.keep(keys[: self.size])
        with contextlib.suppress(OSError):
            for file in (file for key in new for file in self.files(key) if not file.exists()):
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(bytes(self.block_bytes))
            self.publish("BlockStored", "STORAGE", new if self.roots else [])
