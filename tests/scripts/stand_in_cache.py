"""The prefix cache of the stand-in engines, with the KV events of vLLM or SGLang."""

import collections
import hashlib
import itertools
import json
import socket
import struct
import zlib
from collections.abc import Sequence
from typing import Any


def pack(value: Any) -> bytes:
    """Encodes the types of MessagePack that events have."""
    if value is None:
        return b"\xc0"
    if isinstance(value, int):
        return struct.pack(">BQ", 0xCF, value)
    if isinstance(value, str):
        return bytes([0xD9, len(value)]) + value.encode()
    if isinstance(value, dict):
        return struct.pack(">BH", 0xDE, len(value)) + b"".join(map(pack, itertools.chain(*value.items())))
    if value and isinstance(value[0], int):
        numbers = itertools.chain(*zip(itertools.repeat(0xCF), value))
        return struct.pack(f">BI{'BQ' * len(value)}", 0xDD, len(value), *numbers)
    return struct.pack(">BI", 0xDD, len(value)) + b"".join(map(pack, value))


class Publisher:
    """A ZeroMQ publisher that connects to its only subscriber. Like a real one, it drops messages without it."""

    def __init__(self, config: str, rank: int = 0) -> None:
        host, port = json.loads(config)["endpoint"].removeprefix("tcp://").split(":")
        self.address = (host, int(port) + rank)
        self.numbers = itertools.count()
        self.socket = self.connect()

    def connect(self) -> socket.socket | None:
        greeting = (b"\xff" + bytes(8) + b"\x7f\x03\x01NULL").ljust(64, b"\0")
        try:
            connection = socket.create_connection(self.address)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.sendall(greeting + b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03PUB")
        except OSError:
            return None
        return connection

    def send(self, events: list[dict[str, Any]]) -> None:
        batch = pack([None, events, 0])
        message = struct.pack(">BBBBQBQ", 1, 0, 1, 8, next(self.numbers), 2, len(batch)) + batch

        self.socket = self.socket or self.connect()
        try:
            if self.socket:
                self.socket.sendall(message)
        except OSError:
            self.socket = None


def is_quick_check(request: dict[str, Any]) -> bool:
    """Recognises the leader's checks by the cache salt of their tenant."""
    return bool(request.get("cache_salt") == hashlib.sha256(b"_nobody").hexdigest()[:32])


def block_keys(prompt: Sequence[Any], width: int, salt: str) -> list[int]:
    """Returns a hash for each full block of a text or of token ids, which also covers the blocks before it."""
    key = zlib.crc32(salt.encode())
    blocks = (prompt[start : start + width] for start in range(0, len(prompt) - width + 1, width))
    return [key := hash((key, one if isinstance(one, str) else tuple(one))) % 2**64 for one in blocks]


class PrefixCache:
    """Keeps the blocks of running requests, and evicts the others from the end of the least recently used prompt."""

    def __init__(self, size: int, block: int, publisher: Publisher | None, is_sglang: bool = False) -> None:
        self.size, self.block, self.publisher, self.is_sglang = size, block, publisher, is_sglang
        self.used: collections.Counter[int] = collections.Counter()
        # Each block with the one before it in its prompt.
        self.idle: collections.OrderedDict[int, int | None] = collections.OrderedDict()

    def has_room(self, keys: list[int]) -> bool:
        return not self.used or len(self.used) + sum(key not in self.used for key in keys) <= self.size

    def hits(self, keys: list[int]) -> int:
        return sum(1 for _ in itertools.takewhile(lambda key: key in self.used or key in self.idle, keys))

    def acquire(self, keys: list[int], prompt: Sequence[Any], salt: str) -> int:
        """Returns the number of blocks that were cached."""
        hits = self.hits(keys)
        for key in keys:
            self.idle.pop(key, None)
        self.used.update(keys)
        evicted = []
        while self.idle and len(self.used) + len(self.idle) > self.size:
            evicted += self.evict()
        if self.publisher and keys[hits:]:
            stored = {
                "type": "BlockStored",
                "block_hashes": keys[hits:],
                "parent_block_hash": keys[hits - 1] if hits else None,
                "token_ids": prompt[hits * self.block : len(keys) * self.block],
                **({"cache_salt": salt} if self.is_sglang else {"extra_keys": [None if hits else [salt]]}),
            }
            self.publisher.send([{"type": "BlockRemoved", "block_hashes": evicted}, stored])
        return hits

    def evict(self) -> list[int]:
        """vLLM evicts one block, and SGLang a whole leaf of its radix tree."""
        key, parent = self.idle.popitem(last=False)
        leaf = [key]
        while self.is_sglang and self.idle and next(iter(self.idle)) == parent:
            key, parent = self.idle.popitem(last=False)
            leaf.append(key)
        return leaf[::-1]

    def release(self, keys: list[int]) -> None:
        for key, parent in itertools.zip_longest(keys[::-1], keys[-2::-1]):
            self.used[key] -= 1
            if not self.used[key]:
                del self.used[key]
                self.idle[key] = parent

    def clear(self) -> None:
        self.idle.clear()
        if self.publisher:
            self.publisher.send([{"type": "AllBlocksCleared"}])

    def metrics(self, running: collections.Counter[int], waiting: int = 0, rank: int = 0, more: float = 0) -> str:
        """Returns the engine's metrics. `running` counts the requests by priority, and `more` adds to the usage."""
        usage, total = len(self.used) / self.size + more, running.total()
        if self.is_sglang:
            totals = {"token_usage": usage, "max_total_num_tokens": self.size, "num_queue_reqs": waiting}
            series = [(name, "", value) for name, value in (*totals.items(), ("num_running_reqs", total))]
            series += [("num_running_reqs", str(priority), count) for priority, count in running.items()]
            return "".join(f'sglang:{name}{{priority="{priority}"}} {value}\n' for name, priority, value in series)
        totals = {"kv_cache_usage_perc": usage, "num_requests_running": total, "num_requests_waiting": waiting}
        size = f'vllm:cache_config_info{{block_size="{self.block}",engine="{rank}",num_gpu_blocks="{self.size}"}} 1\n'
        return size + "".join(f'vllm:{name}{{engine="{rank}"}} {value}\n' for name, value in totals.items())
