"""Starts the engines of the contract as a node does, from the shipped engine files, with the tiny model."""

import json
import os
import re
import sys
import tomllib
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import msgpack
import zmq

from processes import PATIENCE_SECONDS, ROOT, free_port, running, wait_until
from tiny_model import write_tiny_model
from tiny_safetensors import write_tiny_folder

SCRIPTS = Path(os.environ.get("HELIXFLOW_TEST_STAND_INS", ROOT / "tests/scripts"))
MODEL, KEY, ADMIN_KEY = "served", "the-key", "the-admin-key"
CONTEXT = 256
# Only SGLang starts with a KV cache that is smaller than the context.
KV_TOKENS = {"vllm": 512, "sglang": 200, "llama-server": CONTEXT}
START_SECONDS = 600

# The flags and variables that a node adds for adapters, sleep and priorities, and those for the size of the cache.
FLAGS = {
    "vllm": "--enable-lora --max-lora-rank=8 --max-loras=2 --block-size=64 --num-gpu-blocks-override=8",
    "sglang": "--enable-lora --max-lora-rank=8 --max-device-loras=3 --lora-target-modules=all "
    "--enable-weights-cpu-backup --enable-priority-scheduling --default-priority-value=0",
}
VARIABLES = {
    "VLLM_API_KEY": KEY,
    "VLLM_SERVER_DEV_MODE": "1",
    "VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1",
    "LLAMA_API_KEY": KEY,
    "SGLANG_ADMIN_API_KEY": ADMIN_KEY,
    "SGLANG_RETURN_ORIGINAL_LOGPROB": "1",
    "KV_TOKENS": str(KV_TOKENS["sglang"]),
}


@dataclass(frozen=True)
class Subject:
    """An engine or a stand-in, with the chapters of the contract that it has."""

    dialect: str
    chapters: str = "keys tokens sampling limits logprobs chat metrics cache adapters sleep"
    stand_in: str = ""


SUBJECTS = {
    "vllm": Subject("vllm"),
    "sglang": Subject("sglang"),
    "llama.cpp": Subject("llama-server", "keys tokens sampling limits logprobs"),
    "vllm-stand-in": Subject("vllm", stand_in="stand_in_engine.py"),
    "sglang-stand-in": Subject("sglang", stand_in="stand_in_engine.py"),
    # These two extend the first stand-in, and replace how it produces tokens.
    "member-stand-in": Subject("vllm", "tokens sampling", "stand_in_rank.py"),
    "role-stand-in": Subject("vllm", "tokens", "stand_in_roles.py"),
    "agent-stand-in": Subject("vllm", "tokens metrics cache", "agent_engine.py"),
}


@dataclass
class Answer:
    status: int
    text: str

    @property
    def events(self) -> list[Any]:
        assert self.status == 200, self.text
        return [json.loads(data) for data in re.findall(r"^data: ({.*)", self.text, re.MULTILINE)]

    @property
    def choices(self) -> list[Any]:
        return [choice for event in self.events for choice in event.get("choices", [event])]

    @property
    def tokens(self) -> list[int]:
        return [token for choice in self.choices for token in choice.get("token_ids") or choice.get("tokens", [])]

    @property
    def cached(self) -> int:
        return int((self.events[-1]["usage"].get("prompt_tokens_details") or {}).get("cached_tokens", 0))

    def json(self) -> Any:
        return json.loads(self.text)


@dataclass
class Engine:
    dialect: str
    port: int
    subscriber: "zmq.Socket[bytes]"
    next_message: int | None = None

    def call(self, path: str, body: Any = None, key: str = KEY, timeout: float = PATIENCE_SECONDS) -> Answer:
        headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=timeout)) as connection:
            connection.request(method, path, data, headers)
            response = connection.getresponse()
            return Answer(response.status, response.read().decode())

    def administer(self, path: str, body: Any) -> Answer:
        return self.call(path, body, ADMIN_KEY if self.dialect == "sglang" else KEY)

    def complete(
        self, prompt: list[int], tokens: int = 4, key: str = KEY, timeout: float = PATIENCE_SECONDS, **fields: Any
    ) -> Answer:
        body = {"prompt": prompt, "stream": True, "temperature": 0, "seed": 1, "ignore_eos": True}
        if self.dialect == "llama-server":
            return self.call("/completion", body | {"n_predict": tokens} | fields, key, timeout)
        body |= {"model": MODEL, "max_tokens": tokens, "repetition_penalty": 1, "cache_salt": "0" * 32}
        body |= {"return_token_ids": True, "stream_options": {"include_usage": True}}
        return self.call("/v1/completions", body | fields, key, timeout)

    def series(self, name: str) -> list[tuple[dict[str, str], float]]:
        """Returns the labels and the value of each series of a metric."""
        found = re.findall(rf"^{self.dialect}:{name}({{.*}})? (\S+)$", self.call("/metrics").text, re.MULTILINE)
        return [(dict(re.findall(r'(\w+)="(.*?)"', labels)), float(value)) for labels, value in found]

    def kv_events(self) -> list[dict[str, Any]]:
        """Returns the events that have arrived since the last call."""
        events = []
        while self.subscriber.poll(0):
            _topic, number, batch = self.subscriber.recv_multipart()
            # A publisher drops the messages that it sends before the subscription arrives. No later one may be missing.
            assert self.next_message in (None, int.from_bytes(number))
            self.next_message = int.from_bytes(number) + 1
            _time, some, _rank = msgpack.unpackb(batch)
            events += some
        return events


def command(subject: Subject, folder: Path, port: int, events_port: int) -> tuple[list[str], dict[str, str]]:
    """Returns the command line and the environment."""
    dialect = subject.dialect
    if dialect == "llama-server":
        python, model = ROOT / "target/tools/venv/bin/python", write_tiny_model(folder / "tiny.gguf")
        return list(map(str, [python, ROOT / "tests/scripts/llama_server.py", model, port, 1, CONTEXT, 1])), VARIABLES
    file = ROOT / "cluster-configs/engines" / ("vllm-cpu.toml" if dialect == "vllm" else "sglang.toml")
    shipped = tomllib.loads(file.read_text())["engines"][0]
    model = write_tiny_folder(folder / "tiny")
    (model / "chat_template.jinja").write_text("{% for message in messages %}{{ message.content }}{% endfor %}")
    values = {"model": model, "name": MODEL, "port": port, "context": CONTEXT, "sequences": 4, "gpus": 1}
    values |= {"api_key": KEY, "kv_events_port": events_port}
    words = [*shipped["command"][1:], *shipped.get("generate_arguments", []), *shipped["kv_events_arguments"]]
    arguments = [re.sub(r"{(\w+)}", lambda name: str(values[name[1]]), word) for word in words]
    if not subject.stand_in:
        program = [os.environ["HELIXFLOW_TEST_VLLM"] if dialect == "vllm" else shipped["command"][0]]
    elif subject.stand_in == "agent_engine.py":
        (folder / "settings.json").write_text(json.dumps({"cache_tokens": KV_TOKENS[dialect], "step_seconds": 0.005}))
        program = [sys.executable, str(SCRIPTS / subject.stand_in), str(folder / "settings.json")]
    else:
        (folder / "no-worker").touch()
        program = [sys.executable, str(SCRIPTS / subject.stand_in), str(port), str(folder), "4", dialect]
    return program + arguments + FLAGS[dialect].split(), shipped.get("environment", {}) | VARIABLES


@contextmanager
def started(subject: Subject, folder: Path) -> Iterator[Engine]:
    with zmq.Context() as context, context.socket(zmq.SUB) as subscriber:
        engine, events_port, log = Engine(subject.dialect, free_port(), subscriber), free_port(), folder / "engine.log"
        subscriber.subscribe(b"")
        subscriber.bind(f"tcp://127.0.0.1:{events_port}")
        arguments, environment = command(subject, folder, engine.port, events_port)
        with running(arguments, log, environment) as process:

            def is_ready() -> bool:
                assert process.poll() is None, log.read_text()[-4000:]
                # ZeroMQ sends the subscription to a new publisher only while the socket is in use.
                subscriber.poll(0)
                return engine.call("/health").status == 200

            wait_until("the engine is ready", is_ready, START_SECONDS)
            yield engine
