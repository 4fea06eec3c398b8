"""Replays conversations of coding agents against one endpoint, in a smaller size and at ten times their speed.

A real engine then does in a minute what the stand-ins of `bench_agents.py` do in ten.
"""

import math
import random
import statistics
import threading
import time
from dataclasses import dataclass, field
from functools import partial

from agent_engine import BLOCK
from agent_traces import CHARACTERS_PER_TOKEN, LAST_REQUESTS, SYSTEM_BLOCKS, Prompt, Request, filler, unfold
from card.client import Endpoint, Json, Stream, start_thread
from card.machine import Sizes

SPEEDUP = 10
LONGEST_PAUSE_SECONDS = 300
LONGEST_ANSWER_TOKENS = 4000
RETRY_SECONDS = 0.2

# The means of the recorded conversations, which docs/serve/testing-a-model.md lists.
MEAN_NEW_TOKENS = 2917
MEAN_ANSWER_TOKENS = 424
MEAN_PAUSE_SECONDS = 46
COMPACTION_TOKENS = 160_000
GENERATED_CONVERSATIONS = 200

Conversation = list[Request]


def generate_conversations() -> list[Conversation]:
    """Returns conversations with the means of the recorded ones, for a trial without their file."""
    rng = random.Random(0)
    return [generate_conversation(rng) for _ in range(GENERATED_CONVERSATIONS)]


def generate_conversation(rng: random.Random) -> Conversation:
    requests: Conversation = []
    blocks = 0

    while blocks * BLOCK < COMPACTION_TOKENS:
        new = math.ceil(rng.expovariate(BLOCK / MEAN_NEW_TOKENS)) + (0 if requests else SYSTEM_BLOCKS)
        pause = rng.expovariate(1 / MEAN_PAUSE_SECONDS)
        output = math.ceil(rng.expovariate(1 / MEAN_ANSWER_TOKENS))

        requests.append(Request(pause, parent=len(requests) - 1, kept=blocks, new=new, output=output))
        blocks += new

    return requests


@dataclass(frozen=True)
class Outcome:
    """What the users have got in the measured time."""

    answers: int
    # The seconds to the first token. A user who still waits at the end counts with the time so far.
    waits: list[float]
    cached_share: float
    errors: list[str]

    def __str__(self) -> str:
        return (
            f"{self.answers} answers, {self.cached_share:.0%} of the prompts cached, first token after "
            f"{statistics.median(self.waits):.2f} s in the median and {max(self.waits):.1f} s at most"
        )


@dataclass
class Replay:
    endpoint: Endpoint
    conversations: list[Conversation]
    sizes: Sizes
    users: int

    # Each replay's prompts begin differently, so that it finds nothing of an earlier one in the cache.
    salt: str = field(default_factory=lambda: f"{random.randrange(10**6):06}")
    streams: list[Stream] = field(default_factory=list)
    is_over: threading.Event = field(default_factory=threading.Event)

    def run(self) -> Outcome:
        filler()
        for user in range(self.users):
            start_thread(partial(self.work, user))

        try:
            time.sleep(self.sizes.warm_up_seconds)
            begin = time.monotonic()

            time.sleep(self.sizes.measured_seconds)
            return summarize(list(self.streams), begin, time.monotonic())
        finally:
            self.is_over.set()
            for stream in list(self.streams):
                stream.cancel()

    def work(self, user: int) -> None:
        rng = random.Random(user)
        self.is_over.wait(rng.uniform(0, self.sizes.warm_up_seconds / 2))

        # A user joins the first conversation midway, so that the prompts have their usual lengths from the start.
        is_under_way = True
        while not self.is_over.is_set():
            self.converse(rng, is_under_way)
            is_under_way = False

    def converse(self, rng: random.Random, is_under_way: bool) -> None:
        requests = rng.choice(self.conversations)[: self.sizes.turns]
        first = rng.randrange(max(1, len(requests) - LAST_REQUESTS)) if is_under_way else 0
        session = f"{self.salt}-{rng.randrange(10**9)}"

        for index, prompt in enumerate(unfold(requests, rng)[first:], first):
            pause = min(requests[index].pause, LONGEST_PAUSE_SECONDS) if index > first else 0
            if self.is_over.wait(pause / SPEEDUP):
                return

            self.ask(self.render(prompt, requests[index].output), session)

    def render(self, prompt: Prompt, real_answer_tokens: int) -> Json:
        messages = [{"role": "system", "content": self.salt}]

        for offset, blocks in prompt.items():
            words = math.ceil(blocks * BLOCK / self.sizes.shrinkage)
            text = filler()[offset : offset + words * CHARACTERS_PER_TOKEN]
            messages += [{"role": "user", "content": text}, {"role": "assistant", "content": "Next."}]

        tokens = max(2, min(real_answer_tokens, LONGEST_ANSWER_TOKENS) // self.sizes.shrinkage)
        return {"messages": messages[:-1], "min_tokens": tokens, "max_tokens": tokens, "temperature": 1}

    def ask(self, body: Json, session: str) -> None:
        """Repeats a failed request, as agents do."""
        while True:
            stream = Stream(self.endpoint, body, session)
            self.streams.append(stream)

            # The stream is listed before this check, so the end of the replay either cancels it or is seen here.
            if self.is_over.is_set() or not stream.run().error:
                return

            self.is_over.wait(RETRY_SECONDS)


def summarize(streams: list[Stream], begin: float, end: float) -> Outcome:
    answered = [stream for stream in streams if stream.ended >= begin and not stream.error]
    waiting = [stream for stream in streams if stream.sent and not stream.ended and not stream.arrivals]

    waits = [stream.first_token_seconds for stream in answered] + [end - stream.sent for stream in waiting]
    prompt_tokens = sum(stream.prompt_tokens for stream in answered)
    cached_tokens = sum(stream.cached_tokens for stream in answered)

    return Outcome(
        answers=len(answered),
        waits=waits or [end - begin],
        cached_share=cached_tokens / max(1, prompt_tokens),
        errors=[stream.error for stream in streams if stream.error],
    )
