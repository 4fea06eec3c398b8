"""Asks HelixFlow for its forecast of capacity at the end of a replay, so that other rows can be held against it."""

import asyncio
import json
from typing import Any

import agent_traces
from agent_routers import MODEL, Router

# The people of the row that is beyond the cliff.
MORE_PEOPLE = 112


def scenarios(router: Router, seconds: float, *options: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns the forecast from the traffic of the last seconds, and its scenarios by their change."""
    output = router.run("model", "capacity", MODEL, "--since", f"{seconds:.0f}s", "--json", *options)
    (forecast,) = json.loads(output)
    return forecast, {scenario["change"]: scenario for scenario in forecast["scenarios"]}


def ask(router: Router, seconds: float) -> dict[str, float]:
    forecast, same_people = scenarios(router, seconds)
    _, more_people = scenarios(router, seconds, "--people", str(MORE_PEOPLE))

    return {
        "forecast: people": forecast["peak_people"],
        "forecast: people that fit": same_people["none"]["people_that_fit"],
        "forecast: ratio": same_people["none"]["prefill_ratio"],
        "forecast: ratio, twice the cache": same_people["fp8_cache"]["prefill_ratio"],
        f"forecast: ratio, {MORE_PEOPLE} people": more_people["none"]["prefill_ratio"],
    }


async def replay(
    conversations: list[list[agent_traces.Request]], crowd: agent_traces.Crowd, speedup: int, router: Router, seed: int
) -> dict[str, float]:
    """Adds the forecast to the figures of a replay, if the router is HelixFlow."""

    async def ask_at_the_end() -> dict[str, float]:
        await asyncio.sleep((crowd.warm_up + crowd.measured) / speedup)
        return await asyncio.to_thread(ask, router, crowd.measured / speedup) if router.command else {}

    figures, forecast = await asyncio.gather(
        agent_traces.replay(conversations, crowd, speedup, router, seed), ask_at_the_end()
    )
    return figures | forecast
