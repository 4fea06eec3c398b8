"""A stand-in for vLLM with its prefix cache, its tiers, its metrics and its KV events, for long conversations.

It computes one prompt at a time, and gives every running request a token in each step. The blocks of running requests
stay in the cache, and a request waits until there are enough of the others. Those are evicted from the end of the least
recently used prompt. Blocks are loaded from a tier while other prompts are computed.
A router may send token ids or messages, whose text costs nothing to tokenize.

Usage: agent_engine.py SETTINGS.json [vLLM's arguments]. Each request is appended to SETTINGS.log,
except for the leader's quick checks, which get an empty answer.
While the file SETTINGS.crashes exists, a long prompt that is not cached ends the engine, which adds a line to it.
"""

import argparse
import asyncio
import collections
import contextlib
import json
import os
import pathlib
import time
from dataclasses import dataclass
from typing import Any

from stand_in_cache import PrefixCache, Publisher, block_keys, is_quick_check
from stand_in_tiers import Tiers

BLOCK = 64
LONG_PROMPT = 1024


@dataclass
class Settings:
    cache_tokens: int = 300_000
    prefill_tokens_per_second: float = 50_000
    bytes_per_token: int = 256
    host_tokens_per_second: float = 1_000_000
    disk_tokens_per_second: float = 150_000
    peer_tokens_per_second: float = 250_000
    start_seconds: float = 0
    version: str = "stand-in"
    step_seconds: float = 0.02
    characters_per_token: float = 4.0
    # The token of every answer, and its text.
    token: int = 279
    text: str = " the"


def chunk(data: bytes) -> bytes:
    return b"%x\r\ndata: %s\n\n\r\n" % (len(data) + 8, data)


class Rank:
    """A data-parallel rank, with its own cache and batch."""

    answers_checks = False

    def __init__(self, arguments: argparse.Namespace, index: int) -> None:
        self.name, self.port, self.index = arguments.served_model_name, arguments.port, index
        self.settings = Settings(**json.loads(arguments.settings.read_text()))
        self.log = arguments.settings.with_suffix(".log")
        events = arguments.kv_events_config
        self.cache = PrefixCache(self.settings.cache_tokens // BLOCK, BLOCK, events and Publisher(events, index))
        self.tiers = Tiers(arguments.kv_transfer_config, BLOCK * self.settings.bytes_per_token, self.cache.publisher)
        self.admission, self.loading = asyncio.Lock(), asyncio.Lock()
        self.prefill, self.released, self.open, self.running = asyncio.Lock(), asyncio.Event(), 0, 0

    def event(self, choices: list[dict[str, Any]], **members: Any) -> bytes:
        head = {"id": "cmpl-" + "0" * 32, "object": "chunk", "created": 1, "model": self.name}
        return json.dumps({**head, "choices": choices, **members}).encode()

    async def generate(self, body: bytes, writer: asyncio.StreamWriter) -> None:
        arrival, request, settings = time.monotonic(), json.loads(body), self.settings
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
        if is_quick_check(request) and not self.answers_checks:
            end = self.event([{"index": 0, "delta": {}, "token_ids": [], "finish_reason": "stop"}])
            return writer.write(chunk(end) + chunk(b"[DONE]") + b"0\r\n\r\n")

        prompt = request.get("prompt") or "".join(message["content"] for message in request["messages"])
        if isinstance(prompt, str) and self.cache.publisher:
            # KV events have token ids.
            prompt = list(prompt.encode())
        width = round(BLOCK * settings.characters_per_token) if isinstance(prompt, str) else BLOCK
        salt = request.get("cache_salt", "")
        keys = block_keys(prompt, width, salt)
        tokens = len(prompt) * BLOCK // width
        with contextlib.ExitStack() as stack:
            self.open += 1
            stack.callback(lambda: setattr(self, "open", self.open - 1))
            if source := request.get("kv_transfer_params", {}).get("remote_kv_source"):
                rate = settings.peer_tokens_per_second / BLOCK
                await self.tiers.pull(source, keys[self.cache.hits(keys) :], rate)
            async with self.admission:
                while not self.cache.has_room(keys):
                    self.released.clear()
                    await self.released.wait()
                loaded, read = self.tiers.load(keys[self.cache.hits(keys) :])
                hits = self.cache.acquire(keys, prompt, salt) + loaded
                self.tiers.store(keys)
                stack.callback(self.tiers.store, keys)
                stack.callback(self.released.set)
                self.running += 1
                stack.callback(lambda: setattr(self, "running", self.running - 1))
                stack.callback(self.cache.release, keys)
                cached = min(hits, (tokens - 1) // BLOCK) * BLOCK
                self.crash_if_ordered(tokens - cached)
                if not loaded:
                    await self.compute(tokens - cached)
            if loaded:
                async with self.loading:
                    await asyncio.sleep(BLOCK * read / settings.disk_tokens_per_second)
                    await asyncio.sleep(BLOCK * loaded / settings.host_tokens_per_second)
                await self.compute(tokens - cached)
            entry = {"arrival": arrival, "tokens": tokens, "cached": cached, "port": self.port, "open": self.open}
            with self.log.open("a") as log:
                print(json.dumps({**entry, "rank": self.index, "priority": request.get("priority", 0)}), file=log)
            await self.decode(request, body, writer)
        usage = {"prompt_tokens": tokens, "prompt_tokens_details": {"cached_tokens": cached}}
        writer.write(chunk(self.event([], usage=usage)) + chunk(b"[DONE]") + b"0\r\n\r\n")

    def crash_if_ordered(self, uncached_tokens: int) -> None:
        crashes = self.log.with_suffix(".crashes")
        if uncached_tokens < LONG_PROMPT or not crashes.exists():
            return

        with crashes.open("a") as notes:
            print(self.port, file=notes)
        os._exit(1)

    async def compute(self, tokens: int) -> None:
        async with self.prefill:
            await asyncio.sleep(tokens / self.settings.prefill_tokens_per_second)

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

    def metrics(self) -> str:
        return self.cache.metrics(collections.Counter({0: self.running}), self.open - self.running, self.index)


class Engine:
    def __init__(self, arguments: argparse.Namespace, rank_class: type[Rank]) -> None:
        self.name = arguments.served_model_name
        self.ranks = [rank_class(arguments, index) for index in range(arguments.data_parallel_size)]

    def page(self, path: str) -> str | None:
        return {
            "/health": "{}",
            "/version": json.dumps({"version": self.ranks[0].settings.version}),
            "/v1/models": json.dumps({"data": [{"id": self.name, "object": "model", "owned_by": "vllm"}]}),
            "/metrics": "".join(rank.metrics() for rank in self.ranks),
        }.get(path)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError), contextlib.closing(writer):
            while True:
                first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().lower().split("\r\n")
                method, path, _ = first.split()
                if method == "post":
                    headers = dict(line.split(":", 1) for line in lines)
                    rank = self.ranks[int(headers.get("x-data-parallel-rank", 0))]
                    await rank.generate(await reader.readexactly(int(headers["content-length"])), writer)
                elif method == "get":
                    status, page = (404, "") if (found := self.page(path)) is None else (200, found)
                    writer.write(f"HTTP/1.1 {status} -\r\ncontent-length: {len(page)}\r\n\r\n{page}".encode())
                else:
                    return


async def main(rank_class: type[Rank] = Rank) -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("settings", type=pathlib.Path)
    parser.add_argument("--port", type=int)
    parser.add_argument("--served-model-name")
    parser.add_argument("--kv-events-config")
    parser.add_argument("--kv-transfer-config")
    parser.add_argument("--data-parallel-size", type=int, default=1)
    arguments = parser.parse_known_args()[0]
    engine = Engine(arguments, rank_class)
    await asyncio.sleep(engine.ranks[0].settings.start_seconds)
    for rank in engine.ranks:
        await rank.tiers.listen(rank.index)
    server = await asyncio.start_server(engine.serve, "127.0.0.1", arguments.port, backlog=1024)
    await server.serve_forever()


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
