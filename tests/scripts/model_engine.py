"""The stand-in engine with a model that can answer `helixflow model test` and the quick checks of a rollout.

It reads byte tokens, and writes reasoning and calls in the XML format of Qwen. It logs its environment's secrets and
each prompt. In FOLDER, the file `faults` lists the faults of all engines, and `faults-N` those of engines with a
context of N tokens. The file `kv-tokens` has the size of the KV cache that it reports.

Each engine notes its process id in `pid-NODE`, and has the faults in `faults-of-PID`. With `garbage` it writes only
"!". With `bad-blocks` it does so for the cache salts that it has seen before. With `errors` it fails all but the node's
probes, and with `crawls` a token takes a quarter of a second.
Usage: that of stand_in_engine.py.
"""

import contextlib
import json
import os
import re
import time
from typing import Any

from stand_in_engine import FIRST_BYTE, FOLDER, Handler, flag, main, node_name, ranks, setting

CALL = "<tool_call>\n<function=get_weather>\n<parameter=city>\nParis\n</parameter>\n</function>\n</tool_call>"
# The cache salts of the requests from before the fault `bad-blocks`.
early_salts = set[str]()


def has(fault: str) -> bool:
    files = ("faults", f"faults-{flag('--max-model-len')}", f"faults-of-{os.getpid()}")
    return any(fault in setting(file, "").split() for file in files)


def writes_garbage(request: dict[str, Any]) -> bool:
    salt = request.get("cache_salt", "")
    if has("bad-blocks"):
        return salt in early_salts

    early_salts.add(salt)
    return has("garbage")


def text_of(request: dict[str, Any]) -> str:
    data = bytes(one - FIRST_BYTE for one in request["prompt"] if 0 <= one - FIRST_BYTE < 256)
    return data.decode(errors="replace").replace("\u2581", " ")


def call(prompt: str) -> str:
    if has("unparsed-calls"):
        return '[TOOL_CALLS]get_weather{"city": "Paris"}'
    return CALL.split("</parameter>")[0] if has("broken-calls") and "agent" in prompt else CALL


def reply(prompt: str) -> str:
    if "degrees" in prompt:
        return "It rains." if has("ignores-results") else "It has 23 degrees."
    if "weather in Paris" in prompt:
        return call(prompt)
    if "17 plus 25" in prompt:
        return "[THINK]Add them.[/THINK]42" if has("leaks-reasoning") else "<think>\nAdd them.\n</think>\n\n42"
    if code := re.search(r"door is (\d+)", prompt):
        return "I do not know." if has("forgets") else code[1]
    return "!!!!" if has("babbles") else "Paris."


class Model(Handler):
    answers_checks = True

    def do_GET(self) -> None:  # noqa: N802
        cache = ranks[0][0]
        cache.size = int(setting("kv-tokens", "1048576")) // cache.block // (2 if has("small-cache") else 1)
        super().do_GET()

    def complete(self, request: dict[str, Any]) -> None:
        if has("errors") and request["max_tokens"] > 4:
            return self.answer(500, {"error": {"message": "Internal Server Error"}})

        is_missed = has("no-prefix-cache") or (has("misses-second-turns") and text_of(request).count("Go on.") == 1)
        super().complete({**request, "cache_salt": str(time.time())} if is_missed else request)

    def stream(self, request: dict[str, Any]) -> None:
        prompt = text_of(request)
        print(f"Received request: {prompt!r}", flush=True)
        if writes_garbage(request) or "only exclamation marks" in prompt:
            return self.say(request, "!" * min(request["max_tokens"], 100))
        if "response_format" in request:
            answer = {"capital": "Paris"} if has("ignores-schemas") else {"city_name": "Paris", "is_capital": True}
            return self.say(request, json.dumps(answer))
        if request["max_tokens"] > 1 and not request["ignore_eos"]:
            return self.say(request, reply(prompt))
        with contextlib.suppress(ConnectionError):
            return super().stream(request)
        while has("ignores-cancellation"):
            time.sleep(0.05)

    def send(self, data: str) -> None:
        # Long answers outlast the interval of the node's metrics.
        time.sleep(0.01 if '"finish_reason": null' in data else 0)
        time.sleep(0.25 if has("crawls") else 0)
        super().send(data)


print(
    "Starting with", {name: value for name, value in os.environ.items() if "KEY" in name or "TOKEN" in name}, flush=True
)
(FOLDER / f"pid-{node_name()}").write_text(str(os.getpid()))
main(Model)
