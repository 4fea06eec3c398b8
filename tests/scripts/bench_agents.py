"""Compares HelixFlow with the router SMG under coding agents, before the same stand-ins for vLLM.

tokens    CPU time for a streamed token, with 128 streams
turn      the next turn of a conversation of 400 kB: the time from the client to the engine, and its CPU time
sessions  24 sessions of 12 turns with one system prompt, which fit into the caches of four replicas
overload  64 such sessions, which do not
gateways  24 sessions whose turns reach any of three gateways
fits      28 users who replay the recorded conversations of --conversations, which fit into the GPUs' caches
crowded   64 such users, whose conversations do not
undisturbed, rollout, drain, killed
          28 such users of HelixFlow alone, before and after handovers and pulls are turned on

In the first five rows, HelixFlow also runs with two replicas of two data-parallel ranks. In the others, each router
runs with and without a host tier. Their prefill ratio is the computed prompt tokens, divided by those that were new.
The routers take turns in each round, and the table has the median of the rounds. HelixFlow's figures include
tokenizing. SMG leaves that to the engine, where the stand-in charges nothing for it.
"""

import argparse
import asyncio
import collections
import contextlib
import functools
import itertools
import json
import pathlib
import random
import statistics
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

import agent_moves
import agent_routers
import agent_traces
from agent_client import WORD, Message, chat
from agent_routers import MODEL, Router

Figures = dict[str, float]
Measure = Callable[[Router, int], Coroutine[Any, Any, Figures]]
TIMEOUT = 300
REAL_TIME_TIMEOUT = TIMEOUT * agent_traces.SPEEDUP


@functools.cache
def corpus() -> str:
    return "".join(
        path.read_text(errors="ignore") for path in sorted(pathlib.Path(sysconfig.get_path("stdlib")).glob("*.py"))
    )


def message(role: str, rng: random.Random, characters: int) -> Message:
    """Returns a message with source code, as a tool reads it. No two begin alike."""
    start = rng.randrange(len(corpus()) - characters)
    return {"role": role, "content": f"{rng.random()}\n{corpus()[start : start + characters]}"}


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
ROWS: dict[str, tuple[Measure, int]] = {
    "tokens": (tokens, 1),
    "turn": (turn, 1),
    "sessions": (sessions, 1),
    "overload": (functools.partial(sessions, count=64), 1),
    "gateways": (sessions, 3),
}
# The users of each row with recorded conversations.
RECORDED_ROWS = {"fits": 28, "crowded": 64}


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


def start_with_tiers(arguments: argparse.Namespace, stack: contextlib.ExitStack) -> dict[str, Router]:
    folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
    routers = {}
    for tier, engines in agent_traces.engines(arguments.speedup).items():
        for extra in ["", *arguments.variant]:
            name = (extra or "HelixFlow") + tier
            own = agent_routers.helixflow(
                arguments.helixflow, arguments.model, folder / name, 1, extra, engines=engines
            )
            routers[name] = stack.enter_context(own)
        if arguments.smg:
            name, width = f"SMG{tier}", agent_traces.CHARACTERS_PER_TOKEN
            routers[name] = stack.enter_context(agent_routers.smg(arguments.smg, folder / name, 1, width, engines))
    return routers


def start_with_nodes(arguments: argparse.Namespace, row: str, stack: contextlib.ExitStack) -> dict[str, Router]:
    folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
    routers = {}
    for (tier, engines), column in itertools.product(
        agent_traces.engines(arguments.speedup).items(), ["after"] if row == "undisturbed" else agent_moves.COLUMNS
    ):
        own = agent_routers.helixflow(
            arguments.helixflow,
            arguments.model,
            folder / (column + tier),
            1,
            "",
            engines=engines,
            own_nodes=agent_moves.COLUMNS[column],
        )
        routers[column + tier] = router = stack.enter_context(own)
        later_starts = {"start_seconds": agent_moves.START_SECONDS / arguments.speedup}
        router.settings.write_text(json.dumps({**engines.settings, **later_starts}))
    return routers


def measure_moves(arguments: argparse.Namespace, row: str) -> dict[str, dict[str, list[float]]]:
    """Each round needs new clusters, since it changes them."""
    work = functools.partial(agent_moves.replay, row, arguments.model, arguments.conversations, arguments.speedup)
    results: dict[str, dict[str, list[float]]] = {}
    for round_ in range(arguments.rounds):
        with contextlib.ExitStack() as stack:
            found = measure({row: work}, start_with_nodes(arguments, row, stack), [round_], arguments.real_time)
        for figure, columns in found.items():
            for name, values in columns.items():
                results.setdefault(figure, {}).setdefault(name, []).extend(values)
    return results


async def run_together(work: Measure, routers: list[Router], seed: int) -> list[Figures]:
    return await asyncio.gather(*(work(router, seed) for router in routers))


def measure(
    rows: dict[str, Measure], routers: dict[str, Router], rounds: Iterable[int], is_real_time: bool = False
) -> dict[str, dict[str, list[float]]]:
    """Prints the medians, and returns the figures of each round."""
    results: dict[str, dict[str, list[float]]] = collections.defaultdict(lambda: collections.defaultdict(list))
    # In real time the load is low, and taking turns would last for hours.
    turns = [list(routers)] if is_real_time else [[name] for name in routers]
    for (number, row), round_, names in itertools.product(enumerate(rows), rounds, turns):
        work = run_together(rows[row], [routers[name] for name in names], 100 * number + round_)
        found = asyncio.run(asyncio.wait_for(work, REAL_TIME_TIMEOUT if is_real_time else TIMEOUT))
        for name, exact in zip(names, found, strict=True):
            figures = {figure: round(value, 2) for figure, value in exact.items()}
            print(f"{row}, round {round_ + 1}: {name}: {figures}", file=sys.stderr)
            for figure, value in figures.items():
                results[f"{row}: {figure}"][name].append(value)
    print(f"{'':40}" + "".join(f"{name:>20}" for name in routers))
    for figure, values in results.items():
        print(f"{figure:40}" + "".join(f"{statistics.median(each):20.2f}" for each in values.values()))
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("helixflow")
    parser.add_argument("--smg", help="SMG's program")
    parser.add_argument("--work", type=pathlib.Path, required=True, help="folder for the model's files")
    parser.add_argument("--output", type=pathlib.Path, required=True, help="file for the figures of each round")
    parser.add_argument("--rows", nargs="+", choices=[*ROWS, *RECORDED_ROWS, *agent_moves.ROWS])
    parser.add_argument("--conversations", type=agent_traces.read, metavar="FILE", help="see agent_traces.py")
    parser.add_argument(
        "--real-time",
        action="store_true",
        help="replay the conversations without a speed-up, through all routers at once",
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--variant", action="append", default=[], help="also HelixFlow with this key, as session_hold_s=0"
    )
    arguments = parser.parse_args()
    arguments.speedup = 1 if arguments.real_time else agent_traces.SPEEDUP
    chosen = arguments.rows or [*ROWS, *([*RECORDED_ROWS, *agent_moves.ROWS] if arguments.conversations else [])]
    recorded: dict[str, Measure] = {
        row: functools.partial(agent_traces.replay, arguments.conversations, users, arguments.speedup)
        for row, users in RECORDED_ROWS.items()
        if row in chosen
    }
    moves = [row for row in agent_moves.ROWS if row in chosen]
    if (recorded or moves) and not arguments.conversations:
        parser.error(f"the rows {', '.join([*recorded, *moves])} need --conversations")
    arguments.model = arguments.work.resolve() / MODEL
    agent_routers.write_model(arguments.model)
    results: dict[str, dict[str, list[float]]] = {}
    for gateways in sorted({ROWS[row][1] for row in chosen if row in ROWS}):
        rows = {row: work for row, (work, own) in ROWS.items() if row in chosen and own == gateways}
        with contextlib.ExitStack() as stack:
            results |= measure(rows, start(arguments, gateways, stack), range(arguments.rounds))
    if recorded:
        with contextlib.ExitStack() as stack:
            results |= measure(
                recorded, start_with_tiers(arguments, stack), range(arguments.rounds), arguments.real_time
            )
    for row in moves:
        results |= measure_moves(arguments, row)
    arguments.output.write_text(json.dumps(results, indent=2))


if __name__ == "__main__":
    main()
