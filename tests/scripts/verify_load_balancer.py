"""Runs the HAProxy configuration of docs/operate/load-balancer.md, while coordinators are restarted and killed.

    python verify_load_balancer.py HELIXFLOW HAPROXY

The clients know one address. During restarts, they repeat a request once if it was refused before its answer began, as
agents do, and the number of those is reported. An answer that has begun must end whole.
"""

import argparse
import http.client
import json
import re
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from machines import HOST, Machine, Machines
from processes import PATIENCE_SECONDS, ROOT, free_port, running, wait_until
from tiny_model import write_tiny_model
from verification import Report, verify

GUIDE = ROOT / "docs/operate/load-balancer.md"
MODEL = "tiny"
API_PORT_OFFSET = 900
# Requests in a row, of which each coordinator gets several.
REQUESTS = 24
STREAMING_CLIENTS = 3
# The streams that must end after each restart.
STREAMS_PER_STEP = 48


def code_block(language: str) -> str:
    """Returns the guide's first example in a language."""
    found = re.search(rf"```{language}\n(.*?)```", GUIDE.read_text(encoding="utf-8"), re.DOTALL)
    if found is None:
        raise AssertionError(f"{GUIDE} has no example in {language}")
    return found[1]


def haproxy_config(port: int, coordinators: list[Machine]) -> str:
    """Returns the guide's configuration with the addresses of this cluster."""
    config = code_block("text").replace("bind :443", f"bind {HOST}:{port}")
    for coordinator in coordinators:
        config = config.replace(f"10.0.0.{coordinator.number}:8000", f"{HOST}:{coordinator.port + API_PORT_OFFSET}")
    return config


class RefusedError(OSError):
    """A request has failed before its answer began."""


@dataclass
class Agent:
    """A client that opens a connection for each request."""

    port: int
    key: str
    tls: ssl.SSLContext
    # The name for which the coordinator's certificate must be valid.
    server_name: str = HOST

    def post(self, path: str, body: dict[str, Any]) -> str:
        plain = socket.create_connection((HOST, self.port), PATIENCE_SECONDS)
        headers = {"authorization": f"Bearer {self.key}", "content-type": "application/json"}

        with plain, closing(http.client.HTTPConnection(self.server_name)) as connection:
            try:
                connection.sock = self.tls.wrap_socket(plain, server_hostname=self.server_name)
                connection.request("POST", path, json.dumps({"model": MODEL} | body), headers)
                response = connection.getresponse()
            except (ConnectionError, ssl.SSLEOFError) as error:
                raise RefusedError(repr(error)) from error

            text = response.read().decode()

        if response.status == http.HTTPStatus.SERVICE_UNAVAILABLE:
            raise RefusedError(text)
        if response.status != http.HTTPStatus.OK:
            raise OSError(f"status {response.status}: {text}")
        return text

    def stream(self) -> None:
        text = self.post("/v1/completions", {"prompt": "abc", "max_tokens": 200, "stream": True})
        if '"error"' in text or not text.rstrip().endswith("[DONE]"):
            raise OSError(f"the stream has ended early: {text[-200:]}")

    def continue_conversation(self) -> None:
        turn = {"input": "abc", "max_output_tokens": 16}
        first = json.loads(self.post("/v1/responses", turn))
        self.post("/v1/responses", turn | {"previous_response_id": first["id"]})


@dataclass
class Load:
    """Clients that send one stream after the other."""

    agent: Agent
    # The error of each stream, or None if it was whole.
    outcomes: list[str | None] = field(default_factory=list)
    refusals: list[RefusedError] = field(default_factory=list)

    def stream(self) -> None:
        try:
            self.agent.stream()
        except RefusedError as refusal:
            self.refusals.append(refusal)
            self.agent.stream()

    @contextmanager
    def running(self) -> Iterator[None]:
        stop = threading.Event()

        def repeat() -> None:
            while not stop.is_set():
                self.outcomes.append(failure_of(self.stream))

        with ThreadPoolExecutor(STREAMING_CLIENTS) as pool:
            clients = [pool.submit(repeat) for _ in range(STREAMING_CLIENTS)]
            try:
                yield
            finally:
                stop.set()

        for client in clients:
            client.result()

    def wait_for_streams(self) -> None:
        wanted = len(self.outcomes) + STREAMS_PER_STEP
        wait_until("more streams have ended", lambda: len(self.outcomes) >= wanted)


def failure_of(request: Callable[[], None]) -> str | None:
    try:
        request()
    except (OSError, http.client.HTTPException) as error:
        return repr(error)
    return None


def report_outcomes(report: Report, check: str, outcomes: list[str | None]) -> None:
    failures = [outcome for outcome in outcomes if outcome is not None]
    report.add(check, " ".join([f"{len(failures)} of {len(outcomes)} failed", *failures[:1]]), not failures)


def restart_in_turn(cluster: Machines, load: Load) -> None:
    """Adds the load balancer's name to each coordinator, as the guide says."""
    for coordinator in cluster.coordinators:
        config = coordinator.config.read_text(encoding="utf-8")
        coordinator.config.write_text(code_block("toml") + config, encoding="utf-8")

        coordinator.stop()
        coordinator.start()
        coordinator.wait_until_ready()
        load.wait_for_streams()


def check(binary: Path, haproxy: Path, folder: Path, report: Report) -> None:
    with ExitStack() as lifetime:
        cluster = Machines(binary, folder, lifetime, nodes=1, node_tables="\n[simulated]\nboards = 1\n")
        cluster.run("model", "add", str(write_tiny_model(folder / f"{MODEL}.gguf")))
        cluster.wait_for_replicas(MODEL, 1)

        key = cluster.run("key", "create", "team").split()[0]
        agent = Agent(free_port(), key, ssl.create_default_context(cafile=folder / "authorities.pem"))

        config = folder / "haproxy.cfg"
        config.write_text(haproxy_config(agent.port, cluster.coordinators), encoding="utf-8")
        lifetime.enter_context(running([haproxy, "-f", config], folder / "haproxy.log"))
        wait_until("HAProxy passes a request", lambda: not failure_of(agent.stream))

        outcomes = [failure_of(agent.continue_conversation) for _ in range(REQUESTS)]
        report_outcomes(report, "turns that continue a stored response", outcomes)

        load = Load(agent)
        with load.running():
            restart_in_turn(cluster, load)
        report_outcomes(report, "streams while each coordinator restarts", load.outcomes)
        report.add("of these, refused once and repeated", str(len(load.refusals)))

        agent.server_name = "llm.example"
        outcomes = [failure_of(agent.stream) for _ in range(REQUESTS)]
        report_outcomes(report, "streams under the load balancer's name", outcomes)

        leader = cluster.coordinators[cluster.leader() - 1]
        leader.process.kill()
        leader.process.wait()
        outcomes = [failure_of(agent.stream) for _ in range(REQUESTS)]
        report_outcomes(report, "streams right after the leader is killed", outcomes)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("helixflow", type=Path)
    parser.add_argument("haproxy", type=Path)
    options = parser.parse_args()
    verify(partial(check, options.helixflow.absolute(), options.haproxy.absolute()))
