"""Replays recorded conversations of coding agents. The file has their lengths, pauses and branches, but no text.

Each line of the file is {"requests": [[PAUSE, PARENT, KEPT, NEW, OUTPUT], ...]}. After PAUSE seconds, a request sends
the first KEPT blocks of the request with the index PARENT and NEW further ones, and gets OUTPUT tokens. A block has 64
tokens. A file whose name ends in .xz is decompressed.
"""

import asyncio
import functools
import itertools
import json
import lzma
import pathlib
import random
import statistics
import sys
import time
from dataclasses import dataclass, field
from typing import NamedTuple

from agent_client import ChatError, Message, chat
from agent_engine import BLOCK
from agent_routers import Engines, Router

# By default, engines and users run this many times as fast as real ones. The figures are scaled back, which also
# multiplies the CPU time of the routers and of the stand-ins.
SPEEDUP = 5
# The first users begin at once, and the last ones after this time.
ARRIVAL_SECONDS = 112.5
# After the measured time, open requests get so much longer. A router may hold one for half an hour.
GRACE_SECONDS = 60
RETRY_SECONDS = 2
DECODE_TOKENS_PER_SECOND, STEP_SECONDS, MAX_STEPS = 60, 0.1, 400
# The tools and instructions that all conversations begin with.
SYSTEM_BLOCKS = 150
# A user joins its first conversation at any request but the last ten.
LAST_REQUESTS = 10
CHARACTERS_PER_TOKEN = 4

# MiniMax M2.5 on four H200s, with all bytes divided by 1,000. docs/reference/measurements.md gives the sources.
KV_BYTES_PER_TOKEN = 254


def engines(speedup: int) -> dict[str, Engines]:
    """Returns the plain engines, those with a host tier and those with an FP8 cache, by the suffix of their column."""
    settings = {
        "cache_tokens": 1_200_000,
        "bytes_per_token": KV_BYTES_PER_TOKEN,
        "prefill_tokens_per_second": 15_000 * speedup,
        "host_tokens_per_second": 50e6 / KV_BYTES_PER_TOKEN * speedup,
        "peer_tokens_per_second": 12.5e6 / KV_BYTES_PER_TOKEN * speedup,
        "step_seconds": STEP_SECONDS / speedup,
    }
    return {
        "": Engines(settings),
        "+host": Engines(settings, host_tier=800_000_000),
        "+fp8": Engines({**settings, "cache_tokens": 2 * settings["cache_tokens"]}),
    }


@dataclass(frozen=True)
class Crowd:
    """The users of one row. Times are in seconds, without the speed-up."""

    users: int
    longest_pause: float = 300
    warm_up: float = 225
    measured: float = 550

    @property
    def seconds(self) -> float:
        return self.warm_up + self.measured + GRACE_SECONDS


class Request(NamedTuple):
    pause: float
    parent: int
    kept: int
    new: int
    output: int


# The blocks of each message of a prompt, by the offset of its text in the filler.
Prompt = dict[int, int]


def read(path: str) -> list[list[Request]]:
    try:
        data = pathlib.Path(path).read_bytes()
        lines = (lzma.decompress(data) if path.endswith(".xz") else data).splitlines()
        found = [[Request(*one) for one in json.loads(line)["requests"]] for line in lines if line.strip()]
    except (OSError, ValueError, KeyError, TypeError, lzma.LZMAError) as error:
        sys.exit(f"cannot read {path}: {error!r}; tests/scripts/agent_traces.py describes the format")
    return [one for one in found if one] or sys.exit(f"{path} has no conversation")


@functools.cache
def filler() -> str:
    """Returns words that have one token and four characters each, so that every router sees the same lengths."""
    words = [" def", " int", " let", " map", " get", " set", " add", " run", " key", " log", " end", " try"]
    return "".join(random.Random(0).choices(words, k=1 << 22))


def unfold(requests: list[Request], rng: random.Random) -> list[Prompt]:
    prompts: list[Prompt] = []
    for request in requests:
        prompt: Prompt = {}
        left, new = request.kept, request.new
        for offset, blocks in prompts[request.parent].items() if left else ():
            if left:
                prompt[offset] = min(blocks, left)
                left -= prompt[offset]
        if not prompt and new > SYSTEM_BLOCKS:
            prompt, new = {0: SYSTEM_BLOCKS}, new - SYSTEM_BLOCKS
        if new:
            prompt[rng.randrange(CHARACTERS_PER_TOKEN, len(filler()) * 3 // 4, CHARACTERS_PER_TOKEN)] = new
        prompts.append(prompt)
    return prompts


def render(prompt: Prompt) -> list[Message]:
    messages = []
    for offset, blocks in prompt.items():
        text = filler()[offset : offset + blocks * BLOCK * CHARACTERS_PER_TOKEN]
        messages += [{"role": "user", "content": text}, {"role": "assistant", "content": "Next."}]
    return messages[:-1]


@dataclass
class Replay:
    router: Router
    conversations: list[list[Request]]
    crowd: Crowd
    speedup: int
    # The end of the warm-up.
    start: float
    waits: list[float] = field(default_factory=list)
    # The time of each open request, by its session.
    open_since: dict[str, float] = field(default_factory=dict)
    new_tokens: int = 0
    failures: int = 0

    async def ask(self, session: str, prompt: Prompt, steps: int) -> tuple[float, float]:
        """Repeats a failed request, as agents do. Returns the times of the first attempt and of the first token."""
        messages = render(prompt)
        self.open_since[session] = time.monotonic()

        while True:
            try:
                _, answered = await chat(self.router.ports[0], messages, steps, session)
                return self.open_since.pop(session), answered
            except (ChatError, ConnectionError) as error:
                if not self.failures:
                    print(f"a request has failed, and is repeated: {error}", file=sys.stderr)
                self.failures += 1

            await asyncio.sleep(RETRY_SECONDS / self.speedup)

    async def converse(self, session: str, rng: random.Random, is_under_way: bool) -> bool:
        """Replays a conversation, and returns whether time is left."""
        requests = rng.choice(self.conversations)
        first = rng.randrange(max(1, len(requests) - LAST_REQUESTS)) if is_under_way else 0
        sent_blocks = {0: SYSTEM_BLOCKS}

        for index, prompt in enumerate(unfold(requests, rng)[first:], first):
            pause = min(requests[index].pause, self.crowd.longest_pause) / self.speedup if index > first else 0
            if time.monotonic() + pause > self.start + self.crowd.measured / self.speedup:
                return False
            await asyncio.sleep(pause)

            steps = round(requests[index].output / DECODE_TOKENS_PER_SECOND / STEP_SECONDS)
            asked, answered = await self.ask(session, prompt, min(max(steps, 2), MAX_STEPS))

            before = sum(sent_blocks.values())
            sent_blocks.update((offset, max(blocks, sent_blocks.get(offset, 0))) for offset, blocks in prompt.items())
            if answered >= self.start:
                self.waits.append((answered - asked) * self.speedup)
                self.new_tokens += (sum(sent_blocks.values()) - before) * BLOCK

        return True

    async def user(self, name: str) -> None:
        rng = random.Random(name)
        await asyncio.sleep(rng.uniform(0, ARRIVAL_SECONDS / self.speedup))

        for number in itertools.count():
            session = f"{name} {number}".replace(" ", "-")
            if not await self.converse(session, rng, is_under_way=number == 0):
                return


async def replay(
    conversations: list[list[Request]], crowd: Crowd, speedup: int, router: Router, seed: int
) -> dict[str, float]:
    filler()
    run = Replay(router, conversations, crowd, speedup, time.monotonic() + crowd.warm_up / speedup)
    asyncio.get_running_loop().call_at(run.start, router.requests)

    users = [asyncio.create_task(run.user(f"{crowd.users} {seed} {number}")) for number in range(crowd.users)]
    finished, unanswered = await asyncio.wait(users, timeout=crowd.seconds / speedup)
    for user in finished:
        user.result()

    # A user without a whole answer counts with the wait so far. Otherwise a router would gain by starving people.
    waits = run.waits + [(time.monotonic() - since) * speedup for since in run.open_since.values()]
    for user in unanswered:
        user.cancel()

    computed = sum(request["tokens"] - request["cached"] for request in router.requests())
    percentiles = statistics.quantiles(waits, n=100, method="inclusive")
    return {
        "prefill ratio": computed / run.new_tokens,
        "answers": len(run.waits),
        "longest wait, s": max(waits),
        "unanswered users": len(unanswered),
        "failed requests": run.failures,
        **{f"first token p{rank}, s": percentiles[rank - 1] for rank in (50, 95, 99)},
    }
