"""Upgrades a cluster with groups, prefill replicas and a LoRA adapter under load, and expects no failed request.

    python verify_upgrade_features.py OLD_HELIXFLOW NEW_HELIXFLOW

The engines are the stand-ins, whose answers show a wrong adapter or a misused KV transfer. Every pool has two replicas.
"""

import itertools
import json
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from machines import CommandError, Machine, Machines
from processes import wait_until
from tiny_model import write_tiny_model
from tiny_safetensors import write_tiny_adapter
from verification import Report
from verify_upgrade import REQUESTS_PER_STEP, SHOWN_FAILURES, report_engines, verify_upgrade

NODES = 4
TOKENS = 24
PREFILL_TOKENS = 20
# A gateway estimates four bytes for a token.
LONG_PROMPT_BYTES = 8 * PREFILL_TOKENS
ADAPTER_ANSWER = "from the adapter"
# The ready shards of each model. A group has one on each of its two nodes.
SHARDS = {"group": 4, "split": 2, "split:prefill": 2, "base": 2}
ENGINES = {"group": "stand_in_rank.py", "split": "stand_in_roles.py", "base": "stand_in_engine.py"}


def node_tables(folder: Path) -> str:
    """Returns the configuration of simulated GPUs, and of an engine for each model with a folder for its notes."""
    tables = "\n[simulated]\nboards = 4\n"
    for name, script in ENGINES.items():
        (folder / name).mkdir()
        command = [
            sys.executable,
            "-B",
            str(Path(__file__).with_name(script)),
            "{port}",
            str(folder / name),
            "8",
            "vllm",
        ]
        keys = 'dialect = "vllm"'
        if name == "group":
            (folder / name / "deterministic").touch()
            command += ["--tensor-parallel-size", "{gpus}"]
            keys = 'extends = "vllm"\nenvironment = { VLLM_TARGET_DEVICE = "cpu" }'
        tables += f'[[engines]]\nname = "{name}"\ncommand = {json.dumps(command)}\n{keys}\n'
    return tables


class Upgrade:
    """The cluster, and one client for each feature."""

    def __init__(self, cluster: Machines, new: Path, report: Report) -> None:
        self.cluster, self.new, self.report = cluster, new, report
        model = {"model": str(write_tiny_model(cluster.folder / "tiny.gguf")), "replicas": 2}
        deployments = {
            "group": model | {"engine": "group", "nodes": 2, "tensor_parallel_size": 2, "pipeline_parallel_size": 1},
            "split": model | {"engine": "split", "prefill": {"replicas": 2, "min_tokens": PREFILL_TOKENS}},
            "base": model | {"engine": "base", "lora": {"max_rank": 8}},
            "adapter": {
                "model": str(write_tiny_adapter(cluster.folder / "adapter", "q_proj", ADAPTER_ANSWER)),
                "base": "base",
            },
        }
        self.file = cluster.folder / "deployments.json"
        self.file.write_text(json.dumps({"deployments": deployments}), encoding="utf-8")
        cluster.run("apply", "-f", str(self.file))
        self.wait_for_replicas()
        self.key = cluster.run("key", "create", "load").strip()
        self.expected = {"group": self.answer("group", 0), "split": "a" * TOKENS, "adapter": ADAPTER_ANSWER}
        self.sent: Counter[str] = Counter(dict.fromkeys(self.expected, 0))
        self.failures: list[str] = []

    def wait_for_replicas(self) -> None:
        for model, shards in SHARDS.items():
            self.cluster.wait_for_replicas(model, shards)

    def answer(self, model: str, number: int) -> str:
        """Lets both releases call each coordinator. A new long prompt each time needs a prefill replica."""
        prompt = f"{number:0{LONG_PROMPT_BYTES}b}"[::-1] if model == "split" else "?"
        first, binary = number % 3, (self.cluster.binary, self.new)[number % 2]
        via = self.cluster.coordinators[first:] + self.cluster.coordinators[:first]
        command = ("generate", prompt, "--model", model, "--max-tokens", str(TOKENS), "--seed", "1")
        return str(self.cluster.read(*command, key=self.key, binary=binary, via=via)["choices"][0]["text"])

    @contextmanager
    def load(self) -> Iterator[None]:
        has_ended = threading.Event()

        def repeat(model: str) -> None:
            for number in itertools.takewhile(lambda _: not has_ended.is_set(), itertools.count()):
                try:
                    if (text := self.answer(model, number)) != self.expected[model]:
                        self.failures.append(f"{model} has answered {text!r}")
                except CommandError as error:
                    self.failures.append(f"{model}: {error}")
                self.sent[model] += 1

        with ThreadPoolExecutor(len(self.expected)) as pool:
            clients = [pool.submit(repeat, model) for model in self.expected]
            try:
                yield
            finally:
                has_ended.set()
        for client in clients:
            client.result()

    def transfers(self) -> int:
        return len(list((self.cluster.folder / "split").glob("taken-*")))

    def replace(self, machine: Machine) -> None:
        sent, failed = self.sent.total(), len(self.failures)
        machine.upgrade(self.new)
        self.wait_for_replicas()
        before, transfers = self.sent.copy(), self.transfers()
        wait_until(
            "the clients have sent more requests",
            lambda: all(self.sent[model] >= before[model] + REQUESTS_PER_STEP for model in before),
        )
        failed, transfers = len(self.failures) - failed, self.transfers() - transfers
        result = f"{self.sent.total() - sent} requests, {failed} failed; then {transfers} KV transfers"
        self.report.add(f"{machine} is upgraded", result, failed == 0 and transfers > 0)

    def roll(self) -> None:
        first, second, third = self.cluster.coordinators
        engines = self.cluster.engines()
        with self.load():
            # The first node comes early, so that an old gateway calls a new node too.
            for machine in (first, second, self.cluster.nodes[0], third, *self.cluster.nodes[1:]):
                self.replace(machine)
        report_engines(self.report, engines, self.cluster.engines())
        counts = ", ".join(f"{count} to {model}" for model, count in self.sent.items())
        self.report.add("all requests", f"{counts}; {len(self.failures)} failed", not self.failures)
        for failure in self.failures[:SHOWN_FAILURES]:
            self.report.add("failed", failure)
        for step in (Machine.stop, Machine.start, Machine.wait_until_ready):
            for machine in self.cluster.all:
                step(machine)
        self.wait_for_replicas()
        is_same = all(self.answer(model, 1) == text for model, text in self.expected.items())
        self.report.add("all models answer as before after a restart", ", ".join(self.expected), is_same)
        outcomes = self.cluster.run("apply", "-f", str(self.file), binary=self.new).splitlines()
        is_unchanged = sum("unchanged" in line for line in outcomes) == len(ENGINES) + 1
        self.report.add("the file of the old release changes nothing", "; ".join(outcomes), is_unchanged)


def upgrade(old: Path, new: Path, folder: Path, report: Report) -> None:
    with ExitStack() as lifetime:
        Upgrade(Machines(old, folder, lifetime, node_tables(folder), NODES), new, report).roll()


if __name__ == "__main__":
    verify_upgrade(upgrade, __doc__)
