"""The rows of the agents' benchmark in which conversations have to move. Four replicas fill four nodes."""

import asyncio
import json
import os
import pathlib
import signal
import time
from collections.abc import Callable

import agent_traces
from agent_routers import MODEL, Router, engine_processes

CROWD = agent_traces.Crowd(users=28)
START_SECONDS = 20
# The keys of the coordinators and of the nodes, by column.
COLUMNS = {"before": ("handover_timeout_s = 0", ""), "after": ("", 'kv_pull_network = "127.0.0.1/32"')}


def roll_out(router: Router, model: pathlib.Path) -> None:
    """Changes the context, which needs new engines and leaves their blocks compatible."""
    router.run("model", "rollout", str(model), "--name", MODEL, "--context", "200000")


def drain(router: Router, _: pathlib.Path) -> None:
    router.run("node", "drain", "1", "--force")


def kill(router: Router, _: pathlib.Path) -> None:
    os.kill(engine_processes(router.processes[0])[0], signal.SIGKILL)


def replicas(router: Router) -> str:
    return json.dumps([node["replicas"] for node in json.loads(router.run("status", "--json"))["nodes"]])


ROWS: dict[str, Callable[[Router, pathlib.Path], None]] = {
    "undisturbed": lambda *_: None,
    "rollout": roll_out,
    "drain": drain,
    "killed": kill,
}


async def replay(
    row: str,
    model: pathlib.Path,
    conversations: list[list[agent_traces.Request]],
    speedup: int,
    router: Router,
    seed: int,
) -> dict[str, float]:
    async def disturb() -> float:
        await asyncio.sleep(CROWD.warm_up / speedup)
        began = time.monotonic()
        await asyncio.to_thread(ROWS[row], router, model)
        while '"draining"' in await asyncio.to_thread(replicas, router):
            await asyncio.sleep(1)
        return (time.monotonic() - began) * speedup

    figures, took = await asyncio.gather(agent_traces.replay(conversations, CROWD, speedup, router, seed), disturb())
    for event in json.loads(router.run("events", "--json")):
        if event["reason"] == "HandoverEnded":
            print(f"{row}: {event['message']}")
    return {**figures, "until all have stopped, s": took}
