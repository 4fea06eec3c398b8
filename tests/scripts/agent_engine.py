"""A stand-in for vLLM with its prefix cache, its metrics and its KV events, for long conversations.

It computes one prompt at a time, and gives every running request a token in each step. The blocks of running requests
stay in the cache, and a request waits until there are enough of the others. Those are evicted from the end of the least
recently used prompt. A router may send token ids or messages, whose text costs nothing to tokenize.

Usage: agent_engine.py SETTINGS.json [vLLM's arguments]. Each request is appended to SETTINGS.log.
"""

import argparse
import asyncio
import collections
import contextlib
import itertools
import json
import pathlib
import socket
import struct
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

BLOCK = 64


@dataclass
class Settings:
    cache_tokens: int = 300_000
    prefill_tokens_per_second: float = 50_000
    step_seconds: float = 0.02
    characters_per_token: float = 4.0
    # The token of every answer, and its text.
    token: int = 279
    text: str = " the"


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
    """A ZeroMQ publisher that connects to its only subscriber."""

    def __init__(self, endpoint: str) -> None:
        host, port = endpoint.removeprefix("tcp://").split(":")
        self.socket, self.numbers = socket.create_connection((host, int(port))), itertools.count()
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        greeting = (b"\xff" + bytes(8) + b"\x7f\x03\x01NULL").ljust(64, b"\0")
        self.socket.sendall(greeting + b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03PUB")

    def send(self, events: list[dict[str, Any]]) -> None:
        batch = pack([None, events, 0])
        self.socket.sendall(struct.pack(">BBBBQBQ", 1, 0, 1, 8, next(self.numbers), 2, len(batch)) + batch)


class Cache:
    def __init__(self, blocks: int, publisher: Publisher | None) -> None:
        self.size, self.publisher = blocks, publisher
        self.used: collections.Counter[int] = collections.Counter()
        self.idle: collections.OrderedDict[int, None] = collections.OrderedDict()
        self.released = asyncio.Event()

    async def acquire(self, keys: list[int], prompt: Sequence[Any], salt: str) -> int:
        """Waits for room, and returns the number of blocks that were cached."""
        while self.used and len(self.used) + sum(key not in self.used for key in keys) > self.size:
            self.released.clear()
            await self.released.wait()
        hits = sum(1 for _ in itertools.takewhile(lambda key: key in self.used or key in self.idle, keys))
        for key in keys:
            self.idle.pop(key, None)
        self.used.update(keys)
        excess = min(len(self.idle), len(self.used) + len(self.idle) - self.size)
        evicted = [self.idle.popitem(last=False)[0] for _ in range(excess)]
        if self.publisher:
            stored = {
                "type": "BlockStored",
                "block_hashes": keys[hits:],
                "parent_block_hash": keys[hits - 1] if hits else None,
                "token_ids": prompt[hits * BLOCK : len(keys) * BLOCK],
                "extra_keys": [None if hits else [salt]],
            }
            self.publisher.send([{"type": "BlockRemoved", "block_hashes": evicted}, stored])
        return hits

    def release(self, keys: list[int]) -> None:
        for key in reversed(keys):
            self.used[key] -= 1
            if not self.used[key]:
                del self.used[key]
                self.idle[key] = None
        self.released.set()


def chunk(data: bytes) -> bytes:
    return b"%x\r\ndata: %s\n\n\r\n" % (len(data) + 8, data)


class Engine:
    def __init__(self, arguments: argparse.Namespace) -> None:
        self.name, self.port = arguments.served_model_name, arguments.port
        self.settings = Settings(**json.loads(arguments.settings.read_text()))
        self.log = arguments.settings.with_suffix(".log")
        events = arguments.kv_events_config
        self.cache = Cache(self.settings.cache_tokens // BLOCK, events and Publisher(json.loads(events)["endpoint"]))
        self.prefill, self.open, self.running = asyncio.Lock(), 0, 0

    def event(self, choices: list[dict[str, Any]], **members: Any) -> bytes:
        head = {"id": "cmpl-" + "0" * 32, "object": "chunk", "created": 1, "model": self.name}
        return json.dumps({**head, "choices": choices, **members}).encode()

    async def generate(self, body: bytes, writer: asyncio.StreamWriter) -> None:
        arrival, request, settings = time.monotonic(), json.loads(body), self.settings
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
        prompt = request.get("prompt") or "".join(message["content"] for message in request["messages"])
        width = round(BLOCK * settings.characters_per_token) if isinstance(prompt, str) else BLOCK
        key, salt = hash(request.get("cache_salt")), request.get("cache_salt", "")
        blocks = (prompt[start : start + width] for start in range(0, len(prompt) - width + 1, width))
        keys = [key := hash((key, one if isinstance(one, str) else tuple(one))) % 2**64 for one in blocks]
        tokens = len(prompt) * BLOCK // width
        with contextlib.ExitStack() as stack:
            self.open += 1
            stack.callback(lambda: setattr(self, "open", self.open - 1))
            async with self.prefill:
                hits = await self.cache.acquire(keys, prompt, salt)
                self.running += 1
                stack.callback(lambda: setattr(self, "running", self.running - 1))
                stack.callback(self.cache.release, keys)
                cached = min(hits, (tokens - 1) // BLOCK) * BLOCK
                await asyncio.sleep((tokens - cached) / settings.prefill_tokens_per_second)
            entry = {"arrival": arrival, "tokens": tokens, "cached": cached, "port": self.port, "open": self.open}
            with self.log.open("a") as log:
                print(json.dumps({**entry, "priority": request.get("priority", 0)}), file=log)
            await self.decode(request, body, writer)
        usage = {"prompt_tokens": tokens, "prompt_tokens_details": {"cached_tokens": cached}}
        writer.write(chunk(self.event([], usage=usage)) + chunk(b"[DONE]") + b"0\r\n\r\n")

    async def decode(self, request: dict[str, Any], body: bytes, writer: asyncio.StreamWriter) -> None:
        text, step = self.settings.text, self.settings.step_seconds
        has_ids = "prompt" in request
        output = {"text": text, "token_ids": [self.settings.token]} if has_ids else {"delta": {"content": text}}
        middle, last = (self.event([{"index": 0, **output, "finish_reason": end}]) for end in (None, "length"))
        events = [middle] * ((request.get("max_tokens") or request["max_completion_tokens"]) - 1) + [last]
        if has_ids:
            # vLLM repeats the prompt in its first event.
            start = body.index(b"[", body.index(b'"prompt":'))
            echo = b'"prompt_token_ids": %s, "index"' % body[start : body.index(b"]", start) + 1]
            events[0] = events[0].replace(b'"index"', echo)
        for index, event in enumerate(events):
            if index:
                await asyncio.sleep(step - time.monotonic() % step)
            if writer.is_closing():
                raise ConnectionError
            writer.write(chunk(event))

    def page(self, path: str) -> str | None:
        metrics = {
            "kv_cache_usage_perc": len(self.cache.used) / self.cache.size,
            "num_requests_running": self.running,
            "num_requests_waiting": self.open - self.running,
            f'cache_config_info{{block_size="{BLOCK}",num_gpu_blocks="{self.cache.size}"}}': 1,
        }
        return {
            "/health": "{}",
            "/version": '{"version": "stand-in"}',
            "/v1/models": json.dumps({"data": [{"id": self.name, "object": "model", "owned_by": "vllm"}]}),
            "/metrics": "".join(f"vllm:{name} {value}\n" for name, value in metrics.items()),
        }.get(path)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError), contextlib.closing(writer):
            while True:
                first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().lower().split("\r\n")
                method, path, _ = first.split()
                if method == "post":
                    length = dict(line.split(":", 1) for line in lines)["content-length"]
                    await self.generate(await reader.readexactly(int(length)), writer)
                elif method == "get":
                    status, page = (404, "") if (found := self.page(path)) is None else (200, found)
                    writer.write(f"HTTP/1.1 {status} -\r\ncontent-length: {len(page)}\r\n\r\n{page}".encode())
                else:
                    return


async def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("settings", type=pathlib.Path)
    parser.add_argument("--port", type=int)
    parser.add_argument("--served-model-name")
    parser.add_argument("--kv-events-config")
    arguments = parser.parse_known_args()[0]
    server = await asyncio.start_server(Engine(arguments).serve, "127.0.0.1", arguments.port, backlog=1024)
    await server.serve_forever()


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
