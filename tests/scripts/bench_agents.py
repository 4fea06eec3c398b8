"""Compares HelixFlow with NVIDIA Dynamo and the router SMG under coding agents, before the same stand-ins for vLLM.

tokens    CPU time for a streamed token, with 128 streams
turn      the next turn of a conversation of 400 kB: the time from the client to the engine, and its CPU time
sessions  24 sessions of 12 turns with one system prompt, which fit into the caches of four replicas
overload  64 such sessions, which do not
gateways  24 sessions whose turns reach any of three gateways, without Dynamo
fits      28 users who replay the recorded conversations of --conversations, which fit into the GPUs' caches
crowded   64 such users, whose conversations do not
swamped   112 such users, whose evicted conversations take all of the engines' time
flooded   160 such users
breaks    160 such users for an hour, with pauses of up to an hour instead of five minutes
undisturbed, rollout, drain, killed
          28 such users of HelixFlow alone, before and after handovers and pulls are turned on

The columns are HelixFlow, SMG, Dynamo and Dynamo-tuned. HelixFlow-ranks has two replicas of two data-parallel ranks.
With recorded conversations, a column that ends in +host has a host tier, and one with +fp8 twice the cache.
The prefill ratio is the computed prompt tokens, divided by those that were new. HelixFlow also prints what
`helixflow model capacity` forecasts from the measured time.

The routers take turns in each round, and the table has the median of the rounds. The figures of HelixFlow and Dynamo
include tokenizing. SMG leaves that to the engine, where the stand-in charges nothing for it.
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
import signal
import statistics
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Coroutine
from typing import Any

import agent_dynamo
import agent_forecast
import agent_moves
import agent_routers
import agent_traces
from agent_client import WORD, Message, chat
from agent_routers import MODEL, Router
from agent_traces import Crowd

Figures = dict[str, float]
Measure = Callable[[Router, int], Coroutine[Any, Any, Figures]]
# The values of each round, by figure and column.
Results = dict[str, dict[str, list[float]]]
TIMEOUT = 300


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

    async def session(name: str) -> float:
        rng = random.Random(name)
        await asyncio.sleep(rng.uniform(0, 10))
        messages, began = [system], time.monotonic()
        for _ in range(12):
            messages.append(message("user", rng, rng.randrange(1000, 20_000)))
            port = router.ports[int(rng.random() * len(router.ports))]
            sent, first = await chat(port, messages, rng.randrange(10, 80), name.replace(" ", "-"))
            waits.append((first - sent) * 1e3)
            await asyncio.sleep(rng.expovariate(1))
        return time.monotonic() - began

    router.requests()
    lengths = await asyncio.gather(*(session(f"{seed} {number}") for number in range(count)))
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
RECORDED_ROWS = {
    "fits": Crowd(users=28),
    "crowded": Crowd(users=64),
    "swamped": Crowd(users=112),
    "flooded": Crowd(users=160),
    "breaks": Crowd(users=160, longest_pause=3600, warm_up=1800, measured=3600),
}
RANKS_COLUMN = "HelixFlow-ranks"
ROUTERS = ["HelixFlow", "SMG", *agent_dynamo.COLUMNS]
COLUMNS = [RANKS_COLUMN, *(router + suffix for suffix in agent_traces.engines(1) for router in ROUTERS)]


@functools.cache
def source_characters_per_token(helixflow: str, model: pathlib.Path) -> float:
    """Tokenizes a sample of the synthetic sessions' source code, in a cluster of its own."""
    sample = "".join(message("user", random.Random(number), 10_000)["content"] for number in range(100))

    with (
        tempfile.TemporaryDirectory() as folder,
        agent_routers.helixflow(helixflow, model, pathlib.Path(folder) / "run", 1, "") as router,
    ):
        count: int = json.loads(router.post("/tokenize", {"prompt": sample}))["count"]

    return len(sample) / count


def choose_columns(arguments: argparse.Namespace, row: str) -> list[str]:
    """Returns the columns of a row. Each --variant is a further one."""
    columns = arguments.columns or [column for column in COLUMNS if not column.endswith("+fp8")]
    if row in RECORDED_ROWS:
        columns = [column for column in columns if column != RANKS_COLUMN]
    else:
        columns = [column for column in columns if "+" not in column]

    if row == "gateways":
        columns = [column for column in columns if column not in agent_dynamo.COLUMNS]
    return [*columns, *arguments.variant]


def start(arguments: argparse.Namespace, row: str, column: str, stack: contextlib.ExitStack) -> Router:
    folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory())) / "run"
    name, plus, suffix = column.partition("+")
    is_recorded = row in RECORDED_ROWS
    engines = agent_traces.engines(arguments.speedup)[plus + suffix] if is_recorded else agent_routers.DEFAULT_ENGINES
    gateways = 1 if is_recorded else ROWS[row][1]

    if name == "SMG":
        # Its stand-ins count characters, and their caches must hold as much text as the others.
        width: float = agent_traces.CHARACTERS_PER_TOKEN
        if not is_recorded:
            width = source_characters_per_token(arguments.helixflow, arguments.model)
        return stack.enter_context(agent_routers.smg(arguments.smg, folder, gateways, width, engines))

    if name in agent_dynamo.COLUMNS:
        return stack.enter_context(agent_dynamo.dynamo(arguments.dynamo, arguments.model, folder, name, engines))

    key = name if column in arguments.variant else ""
    ranks = 2 if name == RANKS_COLUMN else 1
    return stack.enter_context(
        agent_routers.helixflow(arguments.helixflow, arguments.model, folder, gateways, key, ranks, engines=engines)
    )


def start_with_nodes(arguments: argparse.Namespace, column: str, stack: contextlib.ExitStack) -> Router:
    folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory())) / "run"
    name, plus, suffix = column.partition("+")
    engines = agent_traces.engines(arguments.speedup)[plus + suffix]
    keys = agent_moves.COLUMNS[name]

    router = stack.enter_context(
        agent_routers.helixflow(arguments.helixflow, arguments.model, folder, 1, "", engines=engines, own_nodes=keys)
    )
    later_starts = {"start_seconds": agent_moves.START_SECONDS / arguments.speedup}
    router.settings.write_text(json.dumps({**engines.settings, **later_starts}))
    return router


async def run_together(work: Measure, routers: list[Router], seed: int) -> list[Figures]:
    return await asyncio.gather(*(work(router, seed) for router in routers))


def record(results: Results, row: str, round_: int, column: str, exact: Figures) -> None:
    figures = {figure: round(value, 2) for figure, value in exact.items()}
    print(f"{row}, round {round_ + 1}: {column}: {figures}", file=sys.stderr)

    for figure, value in figures.items():
        results.setdefault(f"{row}: {figure}", {}).setdefault(column, []).append(value)


def measure_synthetic(arguments: argparse.Namespace, row: str) -> Results:
    results: Results = {}

    with contextlib.ExitStack() as stack:
        routers = {column: start(arguments, row, column, stack) for column in choose_columns(arguments, row)}
        for round_, column in itertools.product(range(arguments.rounds), routers):
            work = ROWS[row][0](routers[column], round_)
            record(results, row, round_, column, asyncio.run(asyncio.wait_for(work, TIMEOUT)))

    return results


def measure_recorded(arguments: argparse.Namespace, row: str) -> Results:
    """Each round gets new clusters, since it may change them or leave requests in their queues."""
    work: Measure
    if row in RECORDED_ROWS:
        crowd = RECORDED_ROWS[row]
        columns = choose_columns(arguments, row)
        start_column = functools.partial(start, arguments, row)
        work = functools.partial(agent_forecast.replay, arguments.conversations, crowd, arguments.speedup)
    else:
        crowd = agent_moves.CROWD
        names = ["after"] if row == "undisturbed" else agent_moves.COLUMNS
        columns = [name + suffix for suffix in ("", "+host") for name in names]
        start_column = functools.partial(start_with_nodes, arguments)
        work = functools.partial(agent_moves.replay, row, arguments.model, arguments.conversations, arguments.speedup)

    # In real time the load is low, and taking turns would last for hours.
    turns = [columns] if arguments.real_time else [[column] for column in columns]
    timeout = crowd.seconds / arguments.speedup + TIMEOUT
    results: Results = {}

    for round_, turn in itertools.product(range(arguments.rounds), turns):
        with contextlib.ExitStack() as stack:
            routers = [start_column(column, stack) for column in turn]
            found = asyncio.run(asyncio.wait_for(run_together(work, routers, round_), timeout))

        for column, figures in zip(turn, found, strict=True):
            record(results, row, round_, column, figures)

    return results


def print_medians(results: Results) -> None:
    columns = list(dict.fromkeys(column for values in results.values() for column in values))
    print(f"{'':48}" + "".join(f"{column:>20}" for column in columns))

    for figure, values in results.items():
        cells = [f"{statistics.median(values[column]):.2f}" if column in values else "" for column in columns]
        print(f"{figure:48}" + "".join(f"{cell:>20}" for cell in cells), flush=True)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("helixflow")
    parser.add_argument("--smg", required=True, help="SMG's program")
    parser.add_argument("--dynamo", required=True, help="the Python of Dynamo's virtual environment")
    parser.add_argument("--work", type=pathlib.Path, required=True, help="folder for the model's files")
    parser.add_argument("--output", type=pathlib.Path, required=True, help="file for the figures of each round")
    parser.add_argument("--rows", nargs="+", choices=[*ROWS, *RECORDED_ROWS, *agent_moves.ROWS])
    parser.add_argument("--columns", nargs="+", choices=COLUMNS, metavar="COLUMN", help="default: all without +fp8")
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
    arguments.model = arguments.work.resolve() / MODEL
    if not arguments.rows:
        arguments.rows = [*ROWS, *RECORDED_ROWS, *agent_moves.ROWS] if arguments.conversations else [*ROWS]

    recorded = [row for row in arguments.rows if row not in ROWS]
    if recorded and not arguments.conversations:
        parser.error(f"the rows {', '.join(recorded)} need --conversations")
    return arguments


def main() -> None:
    arguments = parse_arguments()

    # The tokenizer is downloaded first, since the namespace has no network.
    agent_routers.write_model(arguments.model)
    if any(column.startswith("Dynamo") for column in arguments.columns or COLUMNS):
        agent_dynamo.isolate()

    # An exception lets the routers' contexts stop their processes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("the benchmark was stopped"))

    results: Results = {}
    for row in arguments.rows:
        found = measure_synthetic(arguments, row) if row in ROWS else measure_recorded(arguments, row)
        print_medians(found)

        results |= found
        arguments.output.write_text(json.dumps(results, indent=2))


if __name__ == "__main__":
    main()
