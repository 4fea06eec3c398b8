"""The stand-in for vLLM in the month's images: the cache of agent_engine.py, with a model that follows script.py.

A token is a character. The engine takes the order in the file /notes/garbage, and from then on writes only "!".
With the variable BREAKS_TOOL_CALLS, it writes calls in a format that no parser of its model knows.
Usage: that of agent_engine.py.
"""

import asyncio
import os
import re
import signal
import string
import time
from pathlib import Path
from typing import Any

import agent_engine
from agent_engine import Rank, chunk
from month import script

GARBAGE_ORDER = Path("/notes/garbage")
# Twice as long as a node's lease.
START_SECONDS = 20
# The tiny model has three special tokens, then one for each byte, and then one for each small letter.
FIRST_BYTE = 3
TOKEN_TEXTS = [""] * FIRST_BYTE + [chr(byte) for byte in range(256)] + list(string.ascii_lowercase)
MAX_GARBAGE_TOKENS = 100


def answer_to(question: str) -> str:
    tasks = re.findall(script.TASK_PATTERN, question)
    if tasks:
        text = script.text_for(tasks[-1]) + "\n\n"
        call = script.call("read_file", "path", script.path_for(tasks[-1]))
    elif "weather in Paris" in question:
        text = ""
        call = script.call("get_weather", "city", "Paris")
    else:
        return "Paris."

    if "BREAKS_TOOL_CALLS" in os.environ:
        call = call.replace("<", "[").replace(">", "]")
    return text + call


class ScriptedRank(Rank):
    answers_checks = True
    writes_garbage = False

    def rest_of_answer(self, prompt: str) -> str:
        if GARBAGE_ORDER.exists():
            GARBAGE_ORDER.unlink()
            self.writes_garbage = True
        if self.writes_garbage:
            return "!" * MAX_GARBAGE_TOKENS

        # After a failover, the prompt ends with the beginning of the answer.
        question, mark, beginning = prompt.rpartition(script.ANSWER_MARK)
        return answer_to(question)[len(beginning) :] if mark else "Paris."

    async def decode(self, request: dict[str, Any], body: bytes, writer: asyncio.StreamWriter) -> None:
        prompt = "".join(TOKEN_TEXTS[token] for token in request["prompt"])
        if script.POISON in prompt:
            print("RuntimeError: CUDA error: an illegal memory access was encountered", flush=True)
            os._exit(1)

        answer = self.rest_of_answer(prompt).encode()
        for index, byte in enumerate(answer[: request["max_tokens"]]):
            if index > 0:
                await asyncio.sleep(self.settings.step_seconds)
            if writer.is_closing():
                raise ConnectionError
            writer.write(chunk(self.event([{"index": 0, "text": chr(byte), "token_ids": [FIRST_BYTE + byte]}])))

        end = "length" if len(answer) >= request["max_tokens"] else "stop"
        writer.write(chunk(self.event([{"index": 0, "text": "", "token_ids": [], "finish_reason": end}])))


def load_weights() -> None:
    for shard in range(1, START_SECONDS + 1):
        print(f"Loading safetensors checkpoint shards: {shard}/{START_SECONDS}", flush=True)
        time.sleep(1)


if __name__ == "__main__":
    # The first process of a container has no default reaction to signals.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))

    load_weights()
    asyncio.run(agent_engine.main(ScriptedRank))
