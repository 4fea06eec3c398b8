"""A worker of NVIDIA Dynamo before one stand-in engine. It runs in Dynamo's virtual environment.

The worker passes the frontend's token ids to the engine, and the engine's KV events to Dynamo's own subscriber.
"""

import argparse
import array
import asyncio
import contextlib
import functools
import itertools
import json
import time
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

import msgspec
import uvloop
import zmq.asyncio
from dynamo import llm
from dynamo.common.utils.token_ids import token_ids_to_list
from dynamo.runtime import DistributedRuntime

Event = dict[str, Any]
# The first event of an answer repeats the prompt's token ids in one line.
MAX_LINE_BYTES = 16 << 20


class Block(NamedTuple):
    parent: int | None
    tokens: "array.array[int]"


class EventTranslator:
    """Gives the stand-in's events the members that those of vLLM have, and that Dynamo needs."""

    def __init__(self, block_tokens: int) -> None:
        self.block_tokens = block_tokens
        self.blocks: dict[int, Block] = {}

    def translate(self, event: Event) -> list[Event]:
        event = {"medium": "GPU", **event}
        if event["type"] != "BlockStored":
            return [] if event.get("block_hashes") == [] else [event]

        if event["medium"] != "GPU":
            return self.describe(event["block_hashes"], event["medium"])

        self.remember(event)
        return [self.stored(event["block_hashes"], event["parent_block_hash"], event["token_ids"], "GPU")]

    def remember(self, event: Event) -> None:
        tokens = array.array("I", event["token_ids"])
        parent = event["parent_block_hash"]

        for block_hash, start in zip(event["block_hashes"], itertools.count(0, self.block_tokens)):
            self.blocks[block_hash] = Block(parent, tokens[start : start + self.block_tokens])
            parent = block_hash

    def describe(self, hashes: list[int], medium: str) -> list[Event]:
        """Returns an event with tokens for each chain of a tier's blocks, as vLLM's self_describing_kv_events does."""
        events: list[Event] = []
        previous = None

        for block_hash in hashes:
            block = self.blocks.get(block_hash)
            if block is None:
                continue

            if not events or block.parent != previous:
                events.append(self.stored([], block.parent, [], medium))
            events[-1]["block_hashes"].append(block_hash)
            events[-1]["token_ids"].extend(block.tokens)
            previous = block_hash

        return events

    def stored(self, hashes: list[int], parent: int | None, tokens: list[int], medium: str) -> Event:
        return {
            "type": "BlockStored",
            "block_hashes": hashes,
            "parent_block_hash": parent,
            "token_ids": tokens,
            "block_size": self.block_tokens,
            "lora_id": None,
            "medium": medium,
        }


async def forward_events(from_engine: Any, to_dynamo: Any, translator: EventTranslator) -> None:
    for sequence in itertools.count():
        topic, _, payload = await from_engine.recv_multipart()
        _, events, rank = msgspec.msgpack.decode(payload)

        translated = [translation for event in events for translation in translator.translate(event)]
        payload = msgspec.msgpack.encode([time.time(), translated, rank])
        await to_dynamo.send_multipart([topic, sequence.to_bytes(8), payload])


# Decoding only these members skips the repeated prompt.
Choice = msgspec.defstruct("Choice", [("token_ids", list), ("finish_reason", str | None)])
Chunk = msgspec.defstruct("Chunk", [("choices", list[Choice])])  # type: ignore[valid-type]


async def generate(port: int, request: dict[str, Any], context: Any) -> AsyncIterator[dict[str, Any]]:
    prompt = token_ids_to_list(request["token_ids"])
    answer_tokens = request["stop_conditions"]["max_tokens"]
    body = msgspec.json.encode({"prompt": prompt, "max_tokens": answer_tokens})
    usage = {
        "prompt_tokens": len(prompt),
        "completion_tokens": answer_tokens,
        "total_tokens": len(prompt) + answer_tokens,
    }

    reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=MAX_LINE_BYTES)
    with contextlib.closing(writer):
        writer.write(f"POST /v1/completions HTTP/1.1\r\ncontent-length: {len(body)}\r\n\r\n".encode() + body)

        async for line in reader:
            if context.is_stopped():
                return
            if not line.startswith(b"data: "):
                continue

            (choice,) = msgspec.json.decode(line.removeprefix(b"data: "), type=Chunk).choices
            if choice.finish_reason:
                yield {"token_ids": choice.token_ids, "finish_reason": choice.finish_reason, "completion_usage": usage}
                return

            yield {"token_ids": choice.token_ids}


def runtime_config(arguments: argparse.Namespace) -> Any:
    """Returns what a worker with vLLM would tell the router about its engine."""
    config = llm.ModelRuntimeConfig()
    config.total_kv_blocks = arguments.gpu_tokens // arguments.block
    config.max_num_seqs = 256
    config.max_num_batched_tokens = 8192
    config.kv_event_publishing_enabled = True
    config.enable_local_indexer = True

    if arguments.host_tokens:
        config.set_engine_specific("native_offloading_capacity", json.dumps({"total_tokens": arguments.host_tokens}))
    return config


async def serve(arguments: argparse.Namespace) -> None:
    runtime = DistributedRuntime(asyncio.get_running_loop(), "file", "tcp", event_plane="zmq")
    endpoint = runtime.endpoint("dynamo.backend.generate")
    sockets = zmq.asyncio.Context()

    # An XPUB socket receives the subscription, so that no event is sent before Dynamo listens.
    to_dynamo = sockets.socket(zmq.XPUB)
    port = to_dynamo.bind_to_random_port("tcp://127.0.0.1")
    publisher = llm.KvEventPublisher(
        endpoint,
        kv_block_size=arguments.block,
        zmq_endpoint=f"tcp://127.0.0.1:{port}",
        zmq_topic="",
        enable_local_indexer=True,
    )
    await to_dynamo.recv()

    from_engine = sockets.socket(zmq.SUB)
    from_engine.subscribe(b"")
    from_engine.bind(f"tcp://127.0.0.1:{arguments.events_port}")

    await llm.register_model(
        llm.ModelInput.Tokens,
        llm.ModelType.Chat,
        endpoint,
        arguments.model,
        arguments.name,
        worker_type=llm.WorkerType.Aggregated,
        kv_cache_block_size=arguments.block,
        runtime_config=runtime_config(arguments),
    )

    try:
        await asyncio.gather(
            endpoint.serve_endpoint(functools.partial(generate, arguments.engine_port)),
            forward_events(from_engine, to_dynamo, EventTranslator(arguments.block)),
        )
    finally:
        publisher.shutdown()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", required=True, help="folder with the tokenizer and the chat template")
    parser.add_argument("--name", required=True, help="the model's name in requests")
    parser.add_argument("--block", type=int, required=True, help="tokens in a block of the cache")
    parser.add_argument("--gpu-tokens", type=int, required=True)
    parser.add_argument("--host-tokens", type=int, required=True)
    parser.add_argument("--engine-port", type=int, required=True)
    parser.add_argument("--events-port", type=int, required=True, help="port to which the engine sends its KV events")
    uvloop.run(serve(parser.parse_args()))


if __name__ == "__main__":
    main()
