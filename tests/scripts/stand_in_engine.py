"""An engine for tests that answers as vLLM or SGLang does: OpenAI's completions with token ids, in streams.

It passes the same contract as they do, in tests/contract, and needs the same flags and variables for each feature.

Like a real engine under load, it does not repeat its tokens in another process, unless FOLDER has the file
`deterministic`. It obeys a logit bias of 100 or -100, and a schema with a constant. In FOLDER, a file with the name of
a fault orders it: the first engine that comes to the place of the fault removes the file and has the fault. The files
`model` and `key` replace its model's name and its API key while they exist. In the names of files, the engine notes its
sequences, its key, and each request's `max_tokens` with the cache salt. The file `script` dictates answers: it holds a
JSON object, and the first key that occurs in the prompt selects its value. A prompt that ends with the beginning of
that answer gets the rest. If the file `prompts` exists, each prompt is noted there, and a list gives its answers in
turn. A scripted answer stops for good before the byte at position N if there is a file `hold-N`,
which becomes `held-NODE`; from then on, the bytes before N come out differently. The file `constrained` is the answer
to any other schema. With the file `own-gpus`, the engine notes its GPUs and arguments, locks the GPUs unless it has a
share, notes a start beside another one, and takes a while to exit. With the argument `--crash` it never starts, and
with `--fail` it fails every request for more tokens than a health probe asks for.

The file `start-s` makes a start take that many seconds, in which the engine logs; with `fail-late` it then runs out of
memory. The file `prefill-s` makes a long prompt take that many seconds, in which nothing else runs and the KV usage
grows. A prompt with the word `fatal` ends the engine after the first token. A prompt with the word `unlucky` can have
two faults: `stall` wedges the engine, and `park` keeps only that request waiting. The fault `hang-at-start` repeats one
line with a new time. With the file `speculative`, it refuses a logit bias.

The leader's quick checks come at any moment, so they get an empty answer, and neither take an order nor leave a note.

Sleep frees its GPUs. A request to a sleeping engine hangs, and is noted as a conflict. The faults are `no-sleep`,
`no-wake`, and `still-running`, with which it refuses to sleep once, as SGLang does just after a cancelled request.

An adapter answers with the `answer` in its configuration, and fails to load without one. As in vLLM's prefix cache, a
name and a path keep their first weights. Each loaded adapter has a file `lora-PID-NAME`. The fault `no-adapter` fails
a load, and `forget-adapters` unloads them all.

Its chat route answers with the file `parsed`, a JSON list of [kind, text] with a token for each character, or else with
the tokens of `script`. It continues the final message, or the token ids in `kv_transfer_params`, which it ignores with
the file `ignores-ids` unless it has `--enable-prompt-token-ids`, as vLLM 0.36 does. It refuses to choose a tool without
a parser. With the file `efforts`, it refuses the reasoning efforts that are not in that file, and notes each in
`refused-efforts`. The file `finish` has the finish reason of a dictated answer. After each hold, its events have more
tokens. A document's score is its length, and a transcription repeats the text in its file. With the argument `auto`,
the file `fitted` has the context that it fits to its memory.
Usage: PORT FOLDER [SEQUENCES [vllm|sglang [ARGUMENT...]]]
"""

import collections
import contextlib
import fcntl
import itertools
import json
import os
import random
import re
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NoReturn

from stand_in_cache import PrefixCache, Publisher, block_keys, is_quick_check


def flag(name: str, default: str = "") -> str:
    """Returns the last value of a flag."""
    words = [word for one in sys.argv for word in (one.split("=", 1) if one.startswith("--") else [one])]
    return dict(itertools.pairwise(words)).get(name, default)


PORT, FOLDER = int(sys.argv[1]), Path(sys.argv[2])
SEQUENCES = sys.argv[3] if sys.argv[3:] else "1"
IS_SGLANG = sys.argv[4:5] == ["sglang"]
NODES, DATA = int(flag("--nnodes", "1")), int(flag("--dp-size" if IS_SGLANG else "--data-parallel-size", "1"))
# The size of SGLang's KV cache, which is less than the model's context, and its longest prompt.
SGLANG_TOKENS = int(os.environ.get("KV_TOKENS", "70"))
SGLANG_PROMPT = SGLANG_TOKENS - 6
# The length of every chat, and the most tokens that its answer may be allowed.
CHAT_TOKENS, CHAT_ROOM = 77, 500
# Tokens before a fault in the middle of an answer.
MIDDLE = 20
# The token of byte 0 in the test's model, and that of the letter `a`.
FIRST_BYTE = 3
LETTER_A = FIRST_BYTE + ord("a")
# The shortest prompt to which `prefill-s` applies.
LONG_PROMPT = 400
wedged, slow, asleep = threading.Event(), threading.Event(), threading.Event()
# The requests that wait without ever being scheduled.
parked = list[BaseHTTPRequestHandler]()
SLEEP, WAKE = (
    ("/release_memory_occupation", "/resume_memory_occupation") if IS_SGLANG else ("/sleep?level=1", "/wake_up")
)
gpu_locks = list[int]()
LOAD, UNLOAD = (f"{'' if IS_SGLANG else '/v1'}/{verb}_lora_adapter" for verb in ("load", "unload"))
# The answers of adapters, by the `model` of their requests, and by every name and path that was ever loaded.
adapters, cached_adapters = dict[str, str](), dict[tuple[str, str], str]()
# The lock of a long prefill, and the time at which that began.
batch, prefill_began = threading.Lock(), list[float]()
# The prefix cache of each data-parallel rank with its running requests by priority, and their lock.
ranks, ranks_lock = list[tuple[PrefixCache, collections.Counter[int]]](), threading.Lock()
# A token's id, kind and text.
Step = tuple[int, str, str]


def has_fault(name: str) -> bool:
    """Takes the order for a fault, if there is one."""
    try:
        (FOLDER / name).unlink()
    except FileNotFoundError:
        return False
    return True


def setting(name: str, default: str) -> str:
    """Returns the content of a file in the folder."""
    try:
        return (FOLDER / name).read_text()
    except FileNotFoundError:
        return default


def node_name() -> str:
    """Returns the node that has started this engine, whose folder holds the engine's log."""
    return Path(os.readlink("/proc/self/fd/1")).parent.name


def hold(position: int, sent: int) -> None:
    if has_fault(f"hold-{position}"):
        (FOLDER / "lost").write_text(str(sent))
        (FOLDER / f"killed-{position}").touch()
        (FOLDER / f"held-{node_name()}").touch()
        time.sleep(600)


def is_deterministic() -> bool:
    return (FOLDER / "deterministic").exists()


def overlap(prompt: bytes, answer: bytes) -> int:
    """Returns the length of the answer's beginning with which the prompt ends."""
    return next(length for length in range(len(answer), -1, -1) if prompt.endswith(answer[:length]))


def next_answer(key: str, answers: str | list[str], prompt: bytes) -> str:
    """Notes the prompt with the key of the script that it matches. The earlier notes tell whose turn it is."""
    turn, file = 0, FOLDER / "prompts"
    if file.exists():
        with file.open("r+") as notes:
            turn = sum(line.startswith(f"[{json.dumps(key)},") for line in notes)
            notes.write(json.dumps([key, prompt.decode().replace("\u2581", " ")]) + "\n")
    return answers if isinstance(answers, str) else answers[min(turn, len(answers) - 1)]


def sampled_again(steps: list[Step], start: int) -> list[Step]:
    """Swaps the case of the letters from `start` on that an engine has sent before its hold."""
    lost = 0 if is_deterministic() else int(setting("lost", "0"))
    other = [
        (one ^ 1, kind, text.swapcase()) if start <= position < lost and text.isalpha() else (one, kind, text)
        for position, (one, kind, text) in enumerate(steps)
    ]
    if start > 0 and other == steps:
        has_fault("lost")
    return other


def byte_steps(text: bytes) -> list[Step]:
    return [(FIRST_BYTE + byte, "content", chr(byte) if byte < 128 else "?") for byte in text]


def biased(chosen: int, request: dict[str, Any]) -> int:
    bias = {int(one): value for one, value in request.get("logit_bias", {}).items()}
    forced = request.get("allowed_token_ids") or [one for one, value in bias.items() if value >= 100]
    if forced:
        return chosen if chosen in forced else max(forced)
    while bias.get(chosen, 0) <= -100:
        chosen += 1
    return chosen


def prompt_bytes(request: dict[str, Any]) -> bytes:
    return bytes(token_id - FIRST_BYTE for token_id in request["prompt"] if 0 <= token_id - FIRST_BYTE < 256)


def prefill(prompt: bytes) -> None:
    if b"unlucky" in prompt and has_fault("stall"):
        wedged.set()
    with batch:
        if len(prompt) >= LONG_PROMPT:
            prefill_began.append(time.time())
            time.sleep(float(setting("prefill-s", "0")))
            prefill_began.clear()


def parsed_steps() -> list[Step]:
    """Returns the id, the kind and the text of each token of the file `parsed`. A tool's name is one token."""
    pieces = json.loads(setting("parsed", "[]"))
    return [(ord(one[0]), kind, one) for kind, text in pieces for one in ([text] if kind == "name" else text)]


def delta(steps: list[Step]) -> dict[str, Any]:
    texts = {kind: "".join(text for _, other, text in steps if other == kind) for _, kind, _ in steps}
    function = {key: texts.pop(key) for key in ("name", "arguments") if key in texts}
    return {**texts, "tool_calls": [{"index": 0, "function": function}] if function else []}


def transcription(form: bytes) -> dict[str, Any]:
    file = re.search(rb'name="file".*?\r\n\r\n([ -~]{0,100})', form, re.DOTALL)
    text = file[1].decode() if file else ""
    return {"text": f" {text}", "duration": "1.5", "segments": [{"text": text, "start": 0, "end": 1.5}]}


def token(seed: int, position: int) -> int:
    mixed = (seed + 1) * 2654435761 + position * 40503
    return LETTER_A + (mixed >> 8) % 26


def logprobs(chosen: int, request: dict[str, Any]) -> dict[str, Any]:
    """Returns the chosen token and the letters after it. SGLang ignores `return_tokens_as_token_ids`."""
    is_scaled = IS_SGLANG and "SGLANG_RETURN_ORIGINAL_LOGPROB" not in os.environ
    count, scale = request["logprobs"], (request["temperature"] or 1) if is_scaled else 1
    tokens = [LETTER_A + (chosen - LETTER_A + rank) % 26 for rank in range(max(count, 1))]
    names = [chr(one - FIRST_BYTE) if IS_SGLANG else f"token_id:{one}" for one in tokens]
    top = {name: (-1.0 - rank) / scale for rank, name in enumerate(names)}
    return {"tokens": names[:1], "token_logprobs": [-1.0 / scale], "top_logprobs": [top]}


def refusal(request: dict[str, Any]) -> str | None:
    """Returns what is out of the engine's range."""
    limited = "repetition_penalty" if IS_SGLANG else "temperature"
    if request[limited] > 2:
        return f"{limited} must be in [0, 2], got {request[limited]}."
    if IS_SGLANG and not any(request["prompt"]):
        return "Prompt cannot be empty"
    if IS_SGLANG and ":" in request["model"] and request["model"] not in adapters:
        return "the adapter has not been loaded"
    if "logit_bias" in request and (FOLDER / "speculative").exists():
        return "logit_bias is not supported with speculative decoding."
    prompt, limit = len(request["prompt"]), str(SGLANG_TOKENS) if IS_SGLANG else flag("--max-model-len")
    if (limit.isdigit() and prompt + request["max_tokens"] > int(limit)) or (IS_SGLANG and prompt > SGLANG_PROMPT):
        return "Requested token count exceeds the model's maximum context length."
    return None


def chat_refusal(request: dict[str, Any]) -> str | None:
    """Returns what vLLM objects to before it renders a chat."""
    if not IS_SGLANG and len(request.get("stop", [])) > int(os.environ.get("VLLM_MAX_STOP_STRINGS", "4")):
        return "stop has too many items"

    levels = setting("efforts", "").split()
    effort = request.get("chat_template_kwargs", {}).get("reasoning_effort")
    if levels and effort not in (None, *levels):
        with (FOLDER / "refused-efforts").open("a") as refused:
            refused.write(f"{effort}\n")
        return f"reasoning_effort must be one of {', '.join(levels)}"

    return None


def add_rank(rank: int) -> None:
    # The events of a rank on another machine do not reach the head's loopback address.
    events = flag("--kv-events-config") if rank * NODES < DATA else ""
    blocks = int(flag("--num-gpu-blocks-override", "65536")), int(flag("--block-size", "16"))
    size, block = (SGLANG_TOKENS, 1) if IS_SGLANG else blocks
    cache = PrefixCache(size, block, Publisher(events, rank) if events else None, IS_SGLANG)
    ranks.append((cache, collections.Counter()))


def metrics() -> str:
    growth = sum(time.time() - began for began in prefill_began) / 1000
    with ranks_lock:
        return "".join(cache.metrics(running, len(parked), rank, growth) for rank, (cache, running) in enumerate(ranks))


def die(cause: str) -> NoReturn:
    """Ends as vLLM does: the engine's core logs the cause, and the front process a long traceback."""
    frames = '(APIServer pid=1)   File "vllm/v1/engine/utils.py", line 1, in wait_for_engine_startup\n' * 300
    end = "RuntimeError: Engine core initialization failed. See root cause above."
    sys.exit(f"(EngineCore pid=2) ERROR {cause}\n{frames}{end}")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    answers_checks = False

    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing."""

    def answer(self, status: int, body: dict[str, Any] | str) -> None:
        data = (body if isinstance(body, str) else json.dumps(body)).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def refuse(self, message: str) -> None:
        error = {"message": message, "code": 400}
        self.answer(400, error if IS_SGLANG else {"error": error})

    def data_rank(self) -> int:
        return int(self.headers.get("X-data-parallel-rank", "0"))

    def parse_request(self) -> bool:
        is_valid = super().parse_request()
        if asleep.is_set() and self.path != WAKE:
            (FOLDER / "conflict-asleep").write_text(self.path)
            time.sleep(600)
        return is_valid

    def switch_sleep(self) -> None:
        if not IS_SGLANG and "VLLM_SERVER_DEV_MODE" not in os.environ:
            return self.answer(404, {})
        if has_fault("no-sleep" if self.path == SLEEP else "no-wake"):
            return self.answer(500, {"error": "CUDA out of memory"})
        if self.path == SLEEP and has_fault("still-running"):
            return self.answer(400, {"error": {"message": "requests are still running or queued"}})
        if self.path == SLEEP:
            asleep.set()
            for cache, _ in ranks:
                cache.clear()
            time.sleep(0.5)
            while gpu_locks and "--enable-sleep-mode" in sys.argv:
                os.close(gpu_locks.pop())
        else:
            lock_gpus()
            asleep.clear()
        self.answer(200, "")

    def ranks_can_read(self, path: str) -> bool:
        return Path(path).is_dir()

    def switch_adapter(self, lora_name: str, lora_path: str = "") -> None:
        if "--enable-lora" not in sys.argv or not (IS_SGLANG or "VLLM_ALLOW_RUNTIME_LORA_UPDATING" in os.environ):
            return self.answer(404, {})
        model, note = f"served:{lora_name}" if IS_SGLANG else lora_name, FOLDER / f"lora-{os.getpid()}-{lora_name}"
        if (model in adapters) == (self.path == LOAD):
            return self.refuse("the adapter is in that state already")
        if self.path == UNLOAD:
            del adapters[model]
            note.unlink()
            return self.answer(200, "Success")
        config = json.loads(Path(lora_path, "adapter_config.json").read_text())
        message, modules = f"the adapter in {lora_path} has unexpected target modules", config["target_modules"]
        if IS_SGLANG and ("answer" not in config or ("q_proj" in modules and "v_proj" not in modules)):
            others = {name: path for name, path in cached_adapters if f"served:{name}" in adapters}
            return self.answer(400, {"success": False, "error_message": message, "loaded_adapters": others})
        if "answer" not in config or has_fault("no-adapter") or not self.ranks_can_read(lora_path):
            return self.answer(500, {"error": {"message": message}})
        time.sleep(0.02)
        adapters[model] = cached_adapters.setdefault((lora_name, lora_path), config["answer"])
        note.touch()
        self.answer(200, "Success")

    def denial(self) -> int | None:
        """Returns the status for a request without the key of its route."""
        key = setting("key", flag("--api-key") if IS_SGLANG else os.environ.get("VLLM_API_KEY", ""))
        is_open = self.path in ("/health", "/metrics") if IS_SGLANG else not self.path.startswith("/v1")
        if IS_SGLANG and self.path in (SLEEP, WAKE, LOAD, UNLOAD):
            key = flag("--admin-api-key", os.environ.get("SGLANG_ADMIN_API_KEY", ""))
            if not key:
                return 403
        return None if is_open or not key or self.headers["Authorization"] == f"Bearer {key}" else 401

    def do_GET(self) -> None:
        if status := self.denial():
            return self.answer(status, {"error": "Unauthorized"})
        loaded = [{"id": name.removeprefix("served:")} for name in list(adapters)]
        # Healthy, whatever happens: /health proves nothing.
        known: dict[str, Any] = {
            "/health": {},
            "/v1/models": {"data": [{"id": setting("model", "served")}, *loaded]},
        }
        if not IS_SGLANG or "--enable-metrics" in sys.argv:
            known["/metrics"] = metrics()
        if "auto" in sys.argv:
            known["/v1/models"]["data"][0]["max_model_len"] = int(setting("fitted", "1048576"))
        if IS_SGLANG:
            limits = {"max_req_len": SGLANG_TOKENS, "max_req_input_len": SGLANG_PROMPT, "page_size": 1}
            known["/server_info"] = {"version": "stand-in", "max_total_num_tokens": SGLANG_TOKENS, **limits}
        else:
            known["/version"] = {"version": "stand-in"}
            if "VLLM_SERVER_DEV_MODE" in os.environ:
                known["/server_info"] = {"vllm_config": "", "vllm_env": {}, "system_env": {}}
        self.answer(200 if self.path in known else 404, known.get(self.path, {}))

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if status := self.denial():
            return self.answer(status, {"error": "Unauthorized"})
        if self.path in (SLEEP, WAKE):
            return self.switch_sleep()
        if self.path == "/v1/audio/transcriptions":
            return self.answer(200, transcription(body))
        request = json.loads(body)
        if self.path in (LOAD, UNLOAD):
            return self.switch_adapter(**request)
        if self.path == "/v1/rerank":
            scores = [{"index": i, "relevance_score": len(text)} for i, text in enumerate(request["documents"])]
            return self.answer(200, {"results": scores[::-1]})
        if self.path == "/tokenize":
            if message := chat_refusal(request):
                return self.refuse(message)
            return self.answer(200, {"tokens": [0] * CHAT_TOKENS})
        if is_quick_check(request) and not self.answers_checks:
            with self.events():
                return self.send(json.dumps({"choices": [{"delta": {}, "token_ids": [], "finish_reason": "stop"}]}))
        if self.path == "/v1/chat/completions":
            return self.chat(request)
        if request["model"] in adapters and has_fault("forget-adapters"):
            adapters.clear()
        # SGLang answers whatever model a request names.
        has_model = IS_SGLANG or request["model"] in (setting("model", "served"), *adapters)
        if self.path != "/v1/completions" or not has_model or has_fault("not-found"):
            return self.answer(404, {"error": {"message": "no such model"}})
        if message := refusal(request):
            return self.refuse(message)
        if IS_SGLANG and request["ignore_eos"] and len(request["prompt"]) + request["max_tokens"] > SGLANG_TOKENS - 3:
            # SGLang never schedules such a request.
            time.sleep(600)
        (FOLDER / f"salt-{request['max_tokens']}-{request.get('cache_salt')}").touch()
        if has_fault("unauthorized"):
            return self.answer(401, {"error": "Unauthorized"})
        if has_fault("too-many-requests"):
            return self.answer(429, {"error": {"message": "too many requests"}})
        if has_fault("unavailable"):
            return self.answer(503, {"error": {"message": "the queue is full"}})
        if "--fail" in sys.argv and request["max_tokens"] > 4:
            return self.answer(500, {"error": {"message": "CUDA error: an illegal memory access was encountered"}})
        self.complete(request)

    def park(self) -> None:
        """Keeps the request in the queue until its client has gone."""
        parked.append(self)
        select.select([self.connection], [], [])
        parked.remove(self)
        (FOLDER / "cancelled-while-parked").touch()

    def complete(self, request: dict[str, Any]) -> None:
        (cache, running), priority = ranks[self.data_rank()], request.get("priority", 0)
        prompt, salt = request["prompt"], request.get("cache_salt", "")
        keys, usage = block_keys(prompt, cache.block, salt), dict[str, Any](prompt_tokens=len(prompt))
        with self.events():
            if b"unlucky" in prompt_bytes(request) and has_fault("park"):
                return self.park()
            with ranks_lock:
                hits = min(cache.acquire(keys, prompt, salt), (len(prompt) - 1) // cache.block)
                running[priority] += 1
            try:
                self.stream(request)
            finally:
                with ranks_lock:
                    cache.release(keys)
                    running[priority] -= 1
            if ("--enable-cache-report" if IS_SGLANG else "--enable-prompt-tokens-details") in sys.argv:
                usage["prompt_tokens_details"] = {"cached_tokens": hits * cache.block}
            self.send(json.dumps({"choices": [], "usage": usage}))

    @contextlib.contextmanager
    def events(self) -> Iterator[None]:
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        yield
        self.send("[DONE]")
        self.wfile.write(b"0\r\n\r\n")

    def chat(self, request: dict[str, Any]) -> None:
        (FOLDER / "last-chat").write_text(json.dumps({**request, "arguments": sys.argv[3:]}))
        messages = json.dumps(request["messages"])
        if "overflow" in messages or request.get("max_tokens", 0) > CHAT_ROOM:
            return self.refuse("This model's maximum context length is 1024 tokens.")
        if message := chat_refusal(request):
            return self.refuse(message)
        chooses_tool = request.get("tools") and request.get("tool_choice", "auto") == "auto"
        if chooses_tool and not IS_SGLANG and "--tool-call-parser" not in sys.argv:
            return self.answer(400, {"error": {"message": '"auto" tool choice requires --tool-call-parser to be set'}})
        if "thinking_token_budget" in request and "--reasoning-parser" not in sys.argv:
            (FOLDER / "refused-budget").write_text(str(request["thinking_token_budget"]))
            if "image_url" in messages:
                (FOLDER / "stale-image").touch()
            error = {"message": "thinking_token_budget needs --reasoning-parser.", "code": 400}
            with self.events():
                return self.send(json.dumps({"error": error}))
        scripted = [answer for key, answer in json.loads(setting("script", "{}")).items() if key in messages]
        steps = parsed_steps() or byte_steps("".join(scripted[:1]).encode())
        ignores_ids = (FOLDER / "ignores-ids").exists() and "--enable-prompt-token-ids" not in sys.argv
        ticket = {} if ignores_ids else request.get("kv_transfer_params", {})
        prompt = ticket.get("prompt_token_ids", [0] * CHAT_TOKENS)
        first = len(prompt) - CHAT_TOKENS
        if request["continue_final_message"]:
            content = request["messages"][-1]["content"]
            text = content if isinstance(content, str) else content[-1]["text"]
            first = overlap(text.encode(), "".join(scripted[:1] or [step[2] for step in steps]).encode())
        usage = {"prompt_tokens": CHAT_TOKENS + first}
        # A parser that has not seen the beginning of a call takes its arguments for text.
        if steps[first:] and steps[first][1] == "arguments":
            steps = [(one, "content", text) for one, _, text in steps]
        size = 2 + len(list(FOLDER.glob("killed-*")))
        with self.events():
            self.send(json.dumps({"choices": [{"delta": {}}], "prompt_token_ids": prompt, "usage": usage}))
            if has_fault("stale-image"):
                return self.send(json.dumps({"error": {"message": "Internal server error", "code": 500}}))
            if request.get("max_tokens") == 1:
                steps = steps[: first + 1]
            steps = sampled_again(steps, first)
            for start in range(first, len(steps), size):
                some = steps[start : start + size]
                for position in range(start, start + len(some)):
                    hold(position, start)
                end = setting("finish", "stop") if start + size >= len(steps) else None
                choice = {"delta": delta(some), "token_ids": [step[0] for step in some], "finish_reason": end}
                self.send(json.dumps({"choices": [choice], "usage": usage}))

    def send(self, data: str) -> None:
        line = f"data: {data}\n\n".encode()
        self.wfile.write(b"%x\r\n%s\r\n" % (len(line), line))

    def say(self, request: dict[str, Any], text: str, prompt: bytes = b"") -> None:
        first = overlap(prompt, text.encode())
        steps = sampled_again(byte_steps(text.encode()), first)
        for position in range(first, len(steps)):
            hold(position, position)
            time.sleep(0.005 if adapters else 0)
            self.send(json.dumps({"choices": [{"text": "?", "token_ids": [biased(steps[position][0], request)]}]}))
        self.send(json.dumps({"choices": [{"token_ids": [], "finish_reason": setting("finish", "stop")}]}))

    def stream(self, request: dict[str, Any]) -> None:
        (FOLDER / "last-request").write_text(json.dumps(request))
        if request.get("echo"):
            entries = [logprobs(one, request) for one in [*request["prompt"], LETTER_A]]
            lists = {key: [entry[key][0] for entry in entries] for key in entries[0]}
            lists["token_logprobs"][0] = lists["top_logprobs"][0] = None
            # vLLM 0.36 leaves the prompt's log-probabilities out of an answer that has token ids.
            if request.get("return_token_ids") and not IS_SGLANG:
                lists = {key: values[-1:] for key, values in lists.items()}
            echo = {"text": "?", "token_ids": [LETTER_A], "logprobs": lists, "finish_reason": "length"}
            return self.send(json.dumps({"choices": [echo]}))
        if "response_format" in request:
            schema = request["response_format"]["json_schema"]["schema"]
            return self.say(request, json.dumps(schema["const"]) if "const" in schema else setting("constrained", "{}"))
        prompt = prompt_bytes(request)
        if request["model"] in adapters:
            return self.say(request, adapters[request["model"]], prompt)
        for key, answer in json.loads(setting("script", "{}")).items():
            # SentencePiece writes a space as this character.
            if key.replace(" ", "\u2581").encode() in prompt:
                return self.say(request, next_answer(key, answer, prompt), prompt)
        prefill(prompt)
        seed = request.get("seed", random.getrandbits(63)) + (0 if is_deterministic() else os.getpid())
        for position in range(request["max_tokens"]):
            if position == 1 and b"fatal" in prompt:
                time.sleep(0.05)
                (FOLDER / f"crashed-{os.getpid()}").touch()
                os._exit(1)
            if position == MIDDLE:
                if has_fault("exit"):
                    os._exit(0)
                if has_fault("error"):
                    return self.send(json.dumps({"error": {"message": "EngineCore encountered an issue"}}))
                if has_fault("wedge"):
                    wedged.set()
                if has_fault("slow"):
                    slow.set()
            while wedged.is_set():
                time.sleep(1)
            time.sleep(0.03 if slow.is_set() else 0.005)
            end = "length" if position + 1 == request["max_tokens"] else None
            chosen = biased(token(seed, position), request)
            if chosen in request.get("stop_token_ids", []):
                end = "stop"
            choice = {"index": 0, "text": "?", "token_ids": [chosen], "finish_reason": end}
            if "logprobs" in request:
                choice["logprobs"] = logprobs(chosen, request)
            self.send(json.dumps({"choices": [choice]}))
            if end:
                break


def lock_gpus() -> list[str]:
    """Locks each visible GPU until it sleeps or exits, and notes a GPU that another engine of the node holds."""
    node = node_name()
    gpus = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    mode = fcntl.LOCK_SH if "--fraction" in sys.argv else fcntl.LOCK_EX
    for gpu in gpus:
        try:
            gpu_locks.append(os.open(FOLDER / f"lock-{node}-{gpu}", os.O_CREAT | os.O_RDWR))
            fcntl.flock(gpu_locks[-1], mode | fcntl.LOCK_NB)
        except BlockingIOError:
            (FOLDER / f"conflict-{node}-{gpu}").touch()
    return gpus


def own_gpus() -> None:
    node, gpus = node_name(), lock_gpus()
    with open(FOLDER / f"start-{node}-{gpus[0]}", "w") as start:
        try:
            fcntl.flock(start, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            (FOLDER / f"conflict-start-{node}-{gpus[0]}").touch()
        time.sleep(0.5)
    note = {"node": node, "gpus": gpus, "arguments": sys.argv[5:]}
    (FOLDER / f"engine-{os.getpid()}").write_text(json.dumps(note))
    signal.signal(signal.SIGTERM, lambda *_: threading.Timer(2, os._exit, [0]).start())


def main(handler: type[Handler] = Handler) -> None:
    if (FOLDER / "own-gpus").exists():
        own_gpus()
    # A process that leaves the engine's group, as some workers do. Without a node's guard, nothing would end it.
    if not has_fault("no-worker"):
        worker = subprocess.Popen(["sleep", "600"], start_new_session=True)
        (FOLDER / f"worker-{worker.pid}").touch()
    for step in range(int(float(setting("start-s", "0")) * 5)):
        print(f"Loading checkpoint shard {step}", flush=True)
        time.sleep(0.2)
    hangs = has_fault("hang-at-start")
    while hangs:
        print(f"INFO {time.strftime('%m-%d %H:%M:%S')} [shm_broadcast.py:802] No block found in 60 seconds", flush=True)
        time.sleep(0.2)
    if has_fault("die-while-loading") or (FOLDER / "fail-late").exists() or "--crash" in sys.argv:
        die("torch.OutOfMemoryError: CUDA out of memory.")
    if DATA > 1 and "VLLM_ALLOW_RUNTIME_LORA_UPDATING" in os.environ and flag("--api-server-count") != "1":
        die("ValueError: adapters cannot be loaded at run time with several API servers")
    if has_fault("small-state-cache"):
        die("ValueError: Please lower max_num_seqs to at most 3 or increase gpu_memory_utilization.")
    (FOLDER / f"sequences-{SEQUENCES}").touch()
    (FOLDER / f"key-{os.environ.get('VLLM_API_KEY')}").touch()
    if has_fault("never-ready"):
        time.sleep(600)
    if has_fault("port-taken"):
        _taken = socket.create_server(("127.0.0.1", PORT))
    for rank in range(DATA):
        add_rank(rank)
    ThreadingHTTPServer(("127.0.0.1", PORT), handler).serve_forever()


if __name__ == "__main__":
    main()
