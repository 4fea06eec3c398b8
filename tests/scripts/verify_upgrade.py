"""Upgrades a cluster under load as its guide says, and expects no failed request and no start of an engine.

    python verify_upgrade.py OLD_HELIXFLOW NEW_HELIXFLOW

The clients are the command lines of both releases. They know all coordinators and retry by themselves. This script
repeats only a write that ends with OUTCOME_UNKNOWN, once, as that error asks; it reports each such write. The old
binary must be that of the previous release.
"""

import argparse
import itertools
import json
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from machines import CommandError, Machine, Machines
from processes import wait_until
from tiny_model import write_tiny_model
from tiny_safetensors import write_tiny_folder
from verification import Report, verify

MODEL = "tiny"
STREAMING_CLIENTS = 3
# Nearly the model's whole context, so that a client spends as much of its time as possible within a stream.
TOKENS = 240
# Every so many streams are a chat. The number is coprime to those of the releases and the coordinators.
CHAT_STRIDE = 5
# The streams and the writes that must end in each state of the cluster before the next step.
REQUESTS_PER_STEP = 20
SHOWN_FAILURES = 10
# Every so many of the keys send a request after the restart.
KEY_STRIDE = 10
GPUS = 8
# Models on an attached engine, each with a replica on both nodes.
ATTACHED = ("attached-1", "attached-2")


class Load:
    """Streams and writes, with a record of what the cluster has acknowledged."""

    def __init__(self, cluster: Machines, binaries: tuple[Path, Path], model_file: Path) -> None:
        self.cluster, self.binaries, self.model_file = cluster, binaries, model_file
        self.key = cluster.run("key", "create", "streaming").strip()
        self.step = "before the upgrade"
        self.lock = threading.Lock()
        self.sent: Counter[str] = Counter()
        self.failures: list[str] = []
        self.repeated: list[str] = []
        self.answers: dict[str, list[int]] = {}
        self.keys: dict[str, str] = {}
        self.quotas: dict[str, int] = {}
        self.clients: list[Future[None]] = []

    def options(self, number: int) -> dict[str, Any]:
        """Lets both releases call, and each coordinator be the first in the list."""
        first = number % len(self.cluster.coordinators)
        via = self.cluster.coordinators[first:] + self.cluster.coordinators[:first]
        return {"binary": self.binaries[number % 2], "via": via}

    def generate(self, model: str, **options: Any) -> None:
        """Expects a complete answer, with the same tokens as any other of its numerics class."""
        command = ("generate", "abc", "--model", model, "--max-tokens", str(TOKENS), "--temperature", "0")
        answer = self.cluster.read(*command, **({"key": self.key} | options))
        tokens = answer["choices"][0]["tokens"]
        if len(tokens) != TOKENS or tokens != self.answers.setdefault(answer["numerics_class"], tokens):
            raise CommandError(f"an answer of {model} has {len(tokens)} tokens, and is not the expected one")

    def attempt(self, kind: str, request: Callable[[], object]) -> None:
        try:
            request()
        except CommandError as error:
            self.failures.append(f"{kind}, {self.step}: {error}")
        with self.lock:
            self.sent[kind] += 1

    def chat(self, **options: Any) -> None:
        self.cluster.run("chat", "abc", "--model", MODEL, "--max-tokens=32", key=self.key, **options)

    def stream(self, number: int) -> None:
        request = self.chat if number % CHAT_STRIDE == 0 else partial(self.generate, MODEL)
        self.attempt("streams", partial(request, **self.options(number)))

    def change(self, *arguments: str, **options: Any) -> str:
        """Runs an admin's command. A client leaves it to the caller to repeat a write without a session."""
        try:
            return self.cluster.run(*arguments, **options)
        except CommandError as error:
            if "the outcome of the write is unknown" not in str(error):
                raise
        self.repeated.append(f"`{' '.join(arguments[:2])}`, {self.step}")
        return self.cluster.run(*arguments, **options)

    def write(self, number: int) -> None:
        tenant, run = f"tenant-{number}", partial(self.change, **self.options(number))

        def create_key() -> None:
            self.keys[tenant] = run("key", "create", tenant).strip()

        def set_quota() -> None:
            run("tenant", "quota", tenant, "--requests-per-minute", str(1000 + number))
            self.quotas[tenant] = 1000 + number

        add = partial(self.change, "model", "add", str(self.model_file), "--name", f"passing-{number}")
        scale = partial(run, "model", "scale", f"passing-{number}", "2")
        for request in (create_key, set_quota, add, scale, partial(run, "model", "remove", f"passing-{number}")):
            self.attempt("writes", request)

    @contextmanager
    def running(self) -> Iterator[None]:
        has_ended = threading.Event()

        def repeat(request: Callable[[int], None]) -> None:
            for number in itertools.takewhile(lambda _: not has_ended.is_set(), itertools.count()):
                request(number)

        requests = [self.write, *[self.stream] * STREAMING_CLIENTS]
        with ThreadPoolExecutor(len(requests)) as pool:
            self.clients = [pool.submit(repeat, request) for request in requests]
            try:
                yield
            finally:
                has_ended.set()
        for client in self.clients:
            client.result()

    def wait_for_requests(self) -> None:
        goals = {kind: self.sent[kind] + REQUESTS_PER_STEP for kind in ("streams", "writes")}

        def are_sent() -> bool:
            for client in filter(Future.done, self.clients):
                client.result()
            return all(self.sent[kind] >= goal for kind, goal in goals.items())

        wait_until("the clients have sent more requests", are_sent)


class Upgrade:
    """The steps of the upgrade, and what is checked between them."""

    def __init__(self, cluster: Machines, new: Path, report: Report) -> None:
        self.cluster, self.new, self.report = cluster, new, report
        self.model_file = write_tiny_model(cluster.folder / f"{MODEL}.gguf")
        self.safetensors = write_tiny_folder(cluster.folder / "safetensors")
        cluster.run("model", "add", str(self.model_file), "--replicas", "2")
        cluster.wait_for_replicas(MODEL, 2)
        for name in ATTACHED:
            cluster.run("model", "add", str(self.model_file), "--name", name, "--engine=stand-in", "--replicas=2")
            cluster.wait_for_replicas(name, 2)
        self.models = [MODEL, *ATTACHED]
        self.load = Load(cluster, (cluster.binary, new), self.model_file)

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Reports the requests that end during a step and shortly after it."""
        self.load.step = name
        sent, failed = self.load.sent.copy(), len(self.load.failures)
        yield
        self.load.wait_for_requests()
        self.report_requests(name, self.load.sent.copy() - sent, len(self.load.failures) - failed)

    def report_requests(self, name: str, sent: Counter[str], failed: int) -> None:
        self.report.add(name, f"{sent['streams']} streams, {sent['writes']} writes, {failed} failed", failed == 0)

    def replace(self, machine: Machine) -> None:
        with self.step(f"{machine} is upgraded"):
            machine.upgrade(self.new)
            for model in (MODEL, *ATTACHED):
                self.cluster.wait_for_replicas(model, 2)

    def lead(self, leader: Machine, mixture: str) -> None:
        with self.step(mixture):
            if self.cluster.leader() != leader.number:
                self.cluster.run("coordinator", "transfer-leader", str(leader.number))
            self.add_model(f"added-{len(self.models)}", self.model_file)
        self.expect_leader(leader)

    def expect_leader(self, leader: Machine) -> None:
        """An election would have changed the mixture that a step is meant to test."""
        if self.cluster.leader() != leader.number:
            self.report.add(f"{leader} stays the leader", "another coordinator was elected", False)

    def add(self, name: str, source: Path, *options: str) -> None:
        """Adds a model with the new command line, through the coordinator that is upgraded first."""
        self.cluster.run(
            "model", "add", str(source), "--name", name, *options, binary=self.new, via=self.cluster.coordinators[:1]
        )

    def add_model(self, name: str, source: Path) -> None:
        self.add(name, source)
        self.cluster.wait_for_replicas(name, 1)
        for coordinator in self.cluster.coordinators:
            self.load.generate(name, via=[coordinator])
        self.models.append(name)

    def send_snapshot(self, leader: Machine, follower: Machine, name: str) -> None:
        """An erasure purges the logs, so a follower that misses it can only catch up from a snapshot."""
        erase = partial(self.cluster.run, "tenant", "erase", f"erased-{follower.number}", "--yes")
        with self.step(name):
            self.cluster.run("key", "create", f"erased-{follower.number}")
            follower.stop()
            # The command reports that it could not reach the follower, and is repeated below as it asks.
            with suppress(CommandError):
                erase()
            follower.start()
            follower.wait_until_ready()
            wait_until(f"{follower} has received a snapshot", follower.snapshots_received)
            self.cluster.wait_for_replicas(MODEL, 2)
            erase()
        self.expect_leader(leader)

    def placed(self) -> set[tuple[int, int]]:
        """Returns the id and the generation of each replica of the lasting models."""
        models = [model for model in self.cluster.read("status", "--confirmed")["models"] if model["id"] in self.models]
        return {(replica["id"], replica["generation"]) for model in models for replica in model["replicas"]}

    def fill_gpus(self) -> None:
        """New replicas get exactly the GPUs that those of the old release do not use."""
        total = GPUS * len(self.cluster.nodes)
        free = total - len(ATTACHED) * len(self.cluster.nodes)
        self.add("filler", self.model_file, "--engine=stand-in", f"--replicas={free}")
        self.cluster.wait_for_replicas("filler", free)
        used = {
            (node["id"], gpu)
            for node in self.cluster.read("status")["nodes"]
            for replica in node["replicas"]
            for gpu in replica["boards"]
            if replica["model"] in ("filler", *ATTACHED)
        }
        self.report.add("each engine has a GPU of its own", f"{len(used)} of {total} GPUs", len(used) == total)
        self.cluster.run("model", "remove", "filler")

    def roll(self) -> None:
        first, second, third = self.cluster.coordinators
        classes_before = self.numerics_classes()
        engines = self.cluster.engines()
        with self.step("the old release is backed up"):
            self.cluster.run("cluster", "backup", str(self.cluster.folder / "state.backup"))
        self.replace(first)
        self.lead(first, "a new leader has old followers")
        self.send_snapshot(first, third, "a new leader sends a snapshot to an old follower")
        self.replace(second)
        # From here on, the cluster depends on what the old coordinator has read from the new one's snapshot.
        self.lead(third, "an old leader has new followers")
        self.send_snapshot(third, second, "an old leader sends a snapshot to a new follower")
        placed = self.placed()
        # The first node comes early, so that an old gateway calls a new node too.
        for machine in (self.cluster.nodes[0], third, *self.cluster.nodes[1:]):
            self.replace(machine)
        report_engines(self.report, engines, self.cluster.engines())
        with self.step("the remaining GPUs are filled"):
            self.fill_gpus()
        moved = len(placed - self.placed())
        self.report.add("no replica has moved", f"{moved} of {len(placed)} moved", moved == 0)
        with self.step("all processes are new"):
            self.add_model("safetensors", self.safetensors)
        classes = self.numerics_classes()
        self.report.add("the numerics classes are unchanged", ", ".join(classes), classes == classes_before)

    def numerics_classes(self) -> list[str]:
        """Returns the classes of the built-in and the attached engine."""
        command = ("generate", "abc", "--max-tokens=1", "--model")
        answers = [self.cluster.read(*command, model, key=self.load.key) for model in (MODEL, ATTACHED[0])]
        return [answer["numerics_class"] for answer in answers]

    def state(self, coordinator: Machine) -> dict[str, Any]:
        read = partial(self.cluster.read, binary=self.new, via=[coordinator])
        status = read("status", "--confirmed")
        settings = ("version", "layers", "context", "replicas_wanted", "traffic_percent", "regions")
        return {
            "coordinators": [(member["id"], member["raft"]) for member in status["coordinators"]],
            "nodes": [(node["id"], node["grpc"]) for node in status["nodes"]],
            "models": {model["id"]: [model[key] for key in settings] for model in status["models"]},
            "tenants": {tenant["tenant"]: tenant["quotas"] for tenant in read("tenant", "list")},
            "keys": read("key", "list"),
        }

    def restart(self) -> None:
        cluster, load = self.cluster, self.load
        before = self.state(cluster.coordinators[0])
        for machine in cluster.all:
            machine.stop()

        # The guards are still those of the old release.
        left = len(cluster.engines())
        self.report.add("the new nodes stop the adopted engines", f"{left} are left", left == 0)

        for step in (Machine.start, Machine.wait_until_ready):
            for machine in cluster.all:
                step(machine)
        states = [self.state(coordinator) for coordinator in cluster.coordinators]
        changed = [part for part in before if any(state[part] != before[part] for state in states)]
        counts = ", ".join(f"{len(entries)} {part}" for part, entries in before.items())
        self.report.add(
            "a restart of all processes keeps the state", f"changed: {changed}" if changed else counts, not changed
        )
        quotas = {name: quota["tenant"]["requests_per_minute"] for name, quota in states[0]["tenants"].items()}
        is_whole = quotas == load.quotas | {"streaming": None} and set(states[0]["models"]) == set(self.models)
        is_whole &= {key["tenant"] for key in states[0]["keys"]} == {"streaming", *load.keys}
        self.report.add("the state is that of the acknowledged writes", "tenants, quotas, keys and models", is_whole)
        for model in self.models:
            cluster.wait_for_replicas(model, 1)
        keys = [*[load.key] * len(self.models), *list(load.keys.values())[::KEY_STRIDE]]
        for key, model in zip(keys, itertools.cycle(model for model in self.models if model not in ATTACHED)):
            load.generate(model, key=key)
        self.report.add("keys are valid, and all models answer as before", f"{len(keys)} requests", True)


def report_engines(report: Report, before: set[int], after: set[int]) -> None:
    result = f"{len(before & after)} of {len(before)} kept, {len(after - before)} started"
    report.add("every engine has kept running", result, bool(before) and after == before)


def node_tables(folder: Path) -> str:
    """Returns the configuration of simulated GPUs and of an attached engine."""
    command = [sys.executable, str(Path(__file__).with_name("stand_in_engine.py")), "{port}", str(folder)]
    engine = f'name = "stand-in"\ndialect = "completions"\nmodels = ["none"]\ncommand = {json.dumps(command)}'
    return f"\n[simulated]\nboards = {GPUS}\n[[engines]]\n{engine}\n"


def upgrade(old: Path, new: Path, folder: Path, report: Report) -> None:
    with ExitStack() as lifetime:
        steps = Upgrade(Machines(old, folder, lifetime, node_tables(folder)), new, report)
        try:
            with steps.load.running():
                steps.roll()
        finally:
            steps.report_requests("all requests", steps.load.sent, len(steps.load.failures))
            report.add("writes that were repeated after OUTCOME_UNKNOWN", "; ".join(steps.load.repeated) or "none")
            for failure in steps.load.failures[:SHOWN_FAILURES]:
                report.add("failed", failure)
        steps.restart()


def verify_upgrade(checks: Callable[[Path, Path, Path, Report], None], usage: str | None) -> None:
    parser = argparse.ArgumentParser(description=usage, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=Path)
    parser.add_argument("new", type=Path)
    options = parser.parse_args()
    for binary in (options.old, options.new):
        if not binary.is_file():
            parser.error(f"there is no binary at {binary}")
    verify(partial(checks, options.old.absolute(), options.new.absolute()))


if __name__ == "__main__":
    verify_upgrade(upgrade, __doc__)
