"""Compares HelixFlow with the router SMG under coding agents, before the same stand-ins for vLLM.

tokens    CPU time for a streamed token, with 128 streams
turn      the next turn of a conversation of 400 kB: the time from the client to the engine, and its CPU time
sessions  24 sessions of 12 turns with one system prompt, which fit into the caches of four replicas
overload  64 such sessions, which do not
gateways  24 sessions whose turns reach any of three gateways

HelixFlow runs twice: with four replicas, and with two replicas of two data-parallel ranks.
The routers take turns in each round, and the table has the median of the rounds. HelixFlow's figures include
tokenizing. SMG leaves that to the engine, where the stand-in charges nothing for it.
"""

import argparse
import asyncio
import collections
import contextlib
import functools
import json
import pathlib
import random
import statistics
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Coroutine
from typing import Any

import agent_routers
from agent_engine import Settings
from agent_routers import MODEL, Router

Figures = dict[str, float]
Message = dict[str, str]
TIMEOUT = 300
WORD = Settings.text


@functools.cache
def corpus() -> str:
    return "".join(
        path.read_text(errors="ignore") for path in sorted(pathlib.Path(sysconfig.get_path("stdlib")).glob("*.py"))
    )


def message(role: str, rng: random.Random, characters: int) -> Message:
    """Returns a message with source code, as a tool reads it. No two begin alike."""
    start = rng.randrange(len(corpus()) - characters)
    return {"role": role, "content": f"{rng.random()}\n{corpus()[start : start + characters]}"}


async def chat(port: int, messages: list[Message], tokens: int) -> tuple[float, float]:
    """Appends the answer, and returns the times of the request and of the first token."""
    body = json.dumps({"model": MODEL, "messages": messages, "max_tokens": tokens, "stream": True}).encode()
    head = f"POST /v1/chat/completions HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\ncontent-type: application/json\r\n"
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        sent, first, received = time.monotonic(), 0.0, bytearray()
        writer.write(f"{head}content-length: {len(body)}\r\n\r\n".encode() + body)
        while b"[DONE]" not in received[-100:]:
            received += (data := await reader.read(1 << 16))
            if not data or not received.startswith(b"HTTP/1.1 200"):
                sys.exit(f"a request has failed: {received[:200]!r} … {received[-500:]!r}")
            first = first or (time.monotonic() if WORD.encode() in received else 0.0)
    if received.count(WORD.encode()) != tokens:
        sys.exit(f"an answer lacks tokens: {received[-500:]!r}")
    messages.append({"role": "assistant", "content": WORD * tokens})
    return sent, first


async def tokens(router: Router, seed: int) -> Figures:
    streams, length, before = 128, 500, router.cpu_seconds()
    prompts = [[{"role": "user", "content": f"{seed} {number}"}] for number in range(streams)]
    await asyncio.gather(*(chat(router.ports[0], prompt, length) for prompt in prompts))
    return {"CPU for a token, µs": (router.cpu_seconds() - before) / (streams * length) * 1e6}


async def turn(router: Router, seed: int) -> Figures:
    rng, turns, delays = random.Random(seed), 20, []
    messages = [one for _ in range(50) for one in (message("user", rng, 8000), {"role": "assistant", "content": WORD})]
    messages.append(message("user", rng, 500))
    await chat(router.ports[0], messages, 2)
    before = router.cpu_seconds()
    for _ in range(turns):
        messages.append(message("user", rng, 500))
        sent, _ = await chat(router.ports[0], messages, 2)
        delays.append(router.requests()[-1]["arrival"] - sent)
    cpu = (router.cpu_seconds() - before) / turns
    return {"from client to engine, ms": statistics.median(delays) * 1e3, "CPU, ms": cpu * 1e3}


async def sessions(router: Router, seed: int, count: int = 24) -> Figures:
    system, waits, start = message("system", random.Random(seed), 40_000), [], time.monotonic()

    async def session(rng: random.Random) -> float:
        await asyncio.sleep(rng.uniform(0, 10))
        messages, began = [system], time.monotonic()
        for _ in range(12):
            messages.append(message("user", rng, rng.randrange(1000, 20_000)))
            sent, first = await chat(
                router.ports[int(rng.random() * len(router.ports))], messages, rng.randrange(10, 80)
            )
            waits.append((first - sent) * 1e3)
            await asyncio.sleep(rng.expovariate(1))
        return time.monotonic() - began

    router.requests()
    lengths = await asyncio.gather(*(session(random.Random(f"{seed} {number}")) for number in range(count)))
    requests = router.requests()
    busiest = collections.Counter((one["port"], one["rank"]) for one in requests).most_common(1)[0][1]
    return {
        "tokens cached, %": 100 * sum(one["cached"] for one in requests) / sum(one["tokens"] for one in requests),
        "first token p50, ms": statistics.median(waits),
        "first token p95, ms": statistics.quantiles(waits, n=20)[-1],
        "first token max, ms": max(waits),
        "busiest replica, %": 100 * busiest / len(requests),
        "mean session, s": statistics.mean(lengths),
        "all sessions, s": time.monotonic() - start,
    }


# Each row's measurement and its number of gateways.
ROWS: dict[str, tuple[Callable[[Router, int], Coroutine[Any, Any, Figures]], int]] = {
    "tokens": (tokens, 1),
    "turn": (turn, 1),
    "sessions": (sessions, 1),
    "overload": (functools.partial(sessions, count=64), 1),
    "gateways": (sessions, 3),
}


def start(arguments: argparse.Namespace, gateways: int, stack: contextlib.ExitStack) -> dict[str, Router]:
    folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
    routers = {}
    variants = [(extra, extra, 1) for extra in arguments.variant]
    for name, extra, ranks in [("HelixFlow", "", 1), ("2 x 2 ranks", "", 2), *variants]:
        own = agent_routers.helixflow(arguments.helixflow, arguments.model, folder / name, gateways, extra, ranks)
        routers[name] = stack.enter_context(own)
    if arguments.smg:
        # So that the caches hold as much text for both.
        sample = "".join(message("user", random.Random(number), 10_000)["content"] for number in range(100))
        count = json.loads(routers["HelixFlow"].post("/tokenize", {"prompt": sample}))["count"]
        routers["SMG"] = stack.enter_context(
            agent_routers.smg(arguments.smg, folder / "SMG", gateways, len(sample) / count)
        )
    return routers


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("helixflow")
    parser.add_argument("--smg", help="SMG's program")
    parser.add_argument("--work", type=pathlib.Path, required=True, help="folder for the model's files")
    parser.add_argument("--output", type=pathlib.Path, required=True, help="file for the figures of each round")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--variant", action="append", default=[], help="also HelixFlow with this key, as session_hold_s=0"
    )
    arguments = parser.parse_args()
    arguments.model = arguments.work.resolve() / MODEL
    agent_routers.write_model(arguments.model)
    results: dict[str, dict[str, list[float]]] = collections.defaultdict(lambda: collections.defaultdict(list))
    for gateways in sorted({ROWS[row][1] for row in arguments.rows}):
        with contextlib.ExitStack() as stack:
            routers = start(arguments, gateways, stack)
            for number, row in enumerate(row for row in ROWS if row in arguments.rows and ROWS[row][1] == gateways):
                for round_ in range(arguments.rounds):
                    for name, router in routers.items():
                        print(f"{row}, round {round_ + 1} of {arguments.rounds}: {name}", file=sys.stderr)
                        work = asyncio.wait_for(ROWS[row][0](router, 100 * number + round_), TIMEOUT)
                        for figure, value in asyncio.run(work).items():
                            results[f"{row}: {figure}"][name].append(round(value, 1))
    arguments.output.write_text(json.dumps(results, indent=2))
    print(f"{'':40}" + "".join(f"{name:>20}" for name in routers))
    for figure, values in results.items():
        print(f"{figure:40}" + "".join(f"{statistics.median(rounds):20.1f}" for rounds in values.values()))


if __name__ == "__main__":
    main()
