"""A cluster without its own mTLS serves behind sidecars with strict mutual TLS, while their certificates rotate.

Three coordinators and two nodes reach each other only through the Envoys of mesh.py. The clients use the HTTP interface
and never repeat a request, so that every failure counts.
"""

import http.client
import itertools
import json
import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from mesh import TRUST_DOMAIN, Call, Link, Protocol, Sidecar, create_root, get
from processes import PATIENCE_SECONDS, binary, free_port, running, wait_until
from tiny_model import write_tiny_model

PROMPTS = ("The capital of France is", "Once upon a time", "def fibonacci(n):")
TOKENS = 128
CLIENTS = 4

HEALTH_CHANGES = "node health changes"
STREAM_MOVES = "stream lost its replica"
CALLS = "^http.inbound.downstream_rq_total$"
GENERATE = "/helixflow.v1.ShardService/Generate"
# The streams to coordinators, which last until something cuts them.
STREAMS = (
    "/helixflow.v1.TelemetryService/Report",
    "/helixflow.v1.ClusterService/WatchNode",
    "/helixflow.v1.RaftService/Append",
)


class Cluster:
    """Processes that advertise the outbound port of their links."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self.stack = folder, stack
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.api: dict[str, int] = {}
        self.endpoints: list[str] = []

    def start(self, coordinators: Sequence[tuple[Link, Link]], nodes: Sequence[Link]) -> None:
        for number, (grpc, raft) in enumerate(coordinators, start=1):
            name = f"coordinator-{number}"
            self.api[name] = free_port()
            self.endpoints.append(f"127.0.0.1:{grpc.process}")
            keys = f'id = {number}\nraft = {port_table(raft)}\napi.listen = "127.0.0.1:{self.api[name]}"\n'
            # The defaults would make a loaded machine hold elections.
            keys += "timings = { heartbeat_ms = 200, election_min_ms = 700, election_max_ms = 1000 }"
            self.run("coordinator", name, grpc, keys)
        advertised = json.dumps([f"127.0.0.1:{grpc.outbound}" for grpc, _ in coordinators])
        for number, grpc in enumerate(nodes, start=1):
            self.run("node", f"node-{number}", grpc, f"coordinators = {advertised}\nthreads = 1")
        wait_until("the coordinators answer", lambda: all(get(port, "/v1/models") for port in self.api.values()))
        self.command("cluster", "bootstrap", *(f"127.0.0.1:{raft.outbound}" for _, raft in coordinators))
        self.command("model", "add", str(write_tiny_model(self.folder / "m.gguf")), f"--replicas={len(nodes)}")

    def run(self, role: str, name: str, grpc: Link, keys: str) -> None:
        config = self.folder / f"{name}.toml"
        config.write_text(
            f'cluster = "mesh"\nregion = "local"\ndata_dir = "{self.folder / name}"\n'
            f'grpc = {port_table(grpc)}\nhttp.listen = "127.0.0.1:0"\n{keys}\n'
        )
        process = running([binary(), role, "run", "--config", config], self.folder / f"{name}.log")
        self.processes[name] = self.stack.enter_context(process)

    def command(self, *arguments: str) -> None:
        command = [str(binary()), *arguments, "--endpoint", ",".join(self.endpoints)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False)
        assert done.returncode == 0, done.stderr

    def status(self, coordinator: str = "coordinator-1") -> Any:
        return json.loads(get(self.api[coordinator], "/v1/status"))

    def wait_until_ready(self) -> None:
        def is_ready_everywhere() -> bool:
            views = [self.status(coordinator)["nodes"] for coordinator in self.api]
            phases = [replica["phase"] for nodes in views for node in nodes for replica in node["replicas"]]
            return phases == ["ready"] * len(views) * (len(self.processes) - len(views))

        wait_until("every coordinator knows that every replica is ready", is_ready_everywhere)

    def logged(self, message: str) -> list[str]:
        logs = "".join(log.read_text() for log in self.folder.glob("coordinator-*.log"))
        return [line for line in logs.splitlines() if message in line]


def port_table(link: Link) -> str:
    return f'{{ listen = "127.0.0.1:{link.process}", advertise = "127.0.0.1:{link.outbound}" }}'


def complete(port: int, prompt: str) -> str:
    """Returns the text of a streamed answer, or a description of its failure."""
    request = {"model": "m", "prompt": prompt, "max_tokens": TOKENS, "temperature": 0, "stream": True}
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_SECONDS)) as connection:
        connection.request("POST", "/v1/completions", json.dumps(request), {"Content-Type": "application/json"})
        body = connection.getresponse().read().decode()
    events = [line.removeprefix("data: ") for line in body.splitlines() if line.startswith("data: ")]
    if events[-1:] != ["[DONE]"] or '"error"' in body:
        return f"FAILED: {body}"
    return "".join(choice["text"] for event in events[:-1] for choice in json.loads(event)["choices"])


class Load:
    """Clients that send one request after another, and compare each answer with that of a cluster without a mesh."""

    def __init__(self, expected: dict[str, str]) -> None:
        self.expected = expected
        self.answers: list[str] = []
        self.failures: list[str] = []

    @contextmanager
    def on(self, ports: Sequence[int]) -> Iterator[None]:
        stop = threading.Event()
        with ThreadPoolExecutor(CLIENTS) as pool:
            clients = [pool.submit(self.send, ports[number % len(ports)], stop) for number in range(CLIENTS)]
            try:
                yield
            finally:
                stop.set()
            for client in clients:
                client.result()

    def send(self, port: int, stop: threading.Event) -> None:
        for prompt in itertools.takewhile(lambda _: not stop.is_set(), itertools.cycle(PROMPTS)):
            answer = complete(port, prompt)
            (self.answers if answer == self.expected[prompt] else self.failures).append(answer)

    def wait_for_more_answers(self) -> None:
        enough = len(self.answers) + 2 * CLIENTS
        wait_until("more requests are answered", lambda: len(self.answers) >= enough)


class Mesh:
    """A cluster and its two sidecars."""

    def __init__(self, folder: Path, stack: ExitStack, coordinators: int = 3, nodes: int = 2) -> None:
        self.folder = folder
        self.root = create_root(folder / "first-root")
        self.rotations = 0
        self.sidecars = self.coordinators, self.nodes = Sidecar(folder / "coordinator"), Sidecar(folder / "node")
        grpc = [self.nodes.link_to(self.coordinators) for _ in range(coordinators)]
        raft = [self.coordinators.link_to(self.coordinators) for _ in range(coordinators)]
        to_nodes = [self.coordinators.link_to(self.nodes) for _ in range(nodes)]
        self.rotate(self.root, [self.root])
        for sidecar in self.sidecars:
            stack.enter_context(running(sidecar.configure(), sidecar.folder / "envoy.log"))
        wait_until("the sidecars are ready", lambda: all(get(sidecar.admin, "/ready") for sidecar in self.sidecars))
        self.cluster = Cluster(folder, stack)
        self.cluster.start(list(zip(grpc, raft, strict=True)), to_nodes)

    def rotate(self, issuer: Path, trusted: Sequence[Path]) -> None:
        self.rotations += 1
        for sidecar in self.sidecars:
            sidecar.rotate(str(self.rotations), issuer, trusted)

    def declare(self, protocol: Protocol) -> None:
        """Sets the protocol of all ports, and waits until the cluster is ready."""
        changed = [sidecar for sidecar in self.sidecars if sidecar.protocol != protocol]
        for sidecar in changed:
            sidecar.protocol = protocol
        with ThreadPoolExecutor() as pool:
            list(pool.map(Sidecar.update_listeners, changed))
        self.cluster.wait_until_ready()

    def wait_for_call(self, server: Sidecar, path: str) -> None:
        """Waits for a call for which both sidecars have shown their latest certificates."""
        call = Call(path, client=f"CN={self.rotations}", server=f"CN={self.rotations}")
        wait_until(f"{call} has passed the sidecars", lambda: call in server.calls())

    def root_rotation(self) -> list[tuple[Path, list[Path]]]:
        """Returns issuer and trusted roots of each step: both roots are trusted while certificates of both exist."""
        old, self.root = self.root, create_root(self.folder / f"root-{self.rotations}")
        return [(old, [old, self.root]), (self.root, [old, self.root]), (self.root, [self.root])]

    def assert_no_fault(self, load: Load) -> None:
        print(f"{len(load.answers)} answers, {len(load.failures)} failures")
        assert load.failures == []
        assert self.cluster.logged(HEALTH_CHANGES) == []


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The answers of a cluster without a mesh."""
    grpc, raft, node = (Link(port, port, port) for port in [free_port() for _ in range(3)])
    with ExitStack() as stack:
        cluster = Cluster(tmp_path_factory.mktemp("direct"), stack)
        cluster.start([(grpc, raft)], [node])
        cluster.wait_until_ready()
        answers = {prompt: complete(cluster.api["coordinator-1"], prompt) for prompt in PROMPTS}
    assert all(len(answer) == TOKENS and answer.isalpha() for answer in answers.values()), answers
    assert len(set(answers.values())) == len(PROMPTS)
    return answers


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    with ExitStack() as stack:
        yield Mesh(tmp_path_factory.mktemp("mesh"), stack)


def test_no_request_fails_while_certificates_and_their_root_rotate(mesh: Mesh, expected: dict[str, str]) -> None:
    mesh.declare("grpc")
    load, before = Load(expected), mesh.nodes.count(CALLS)
    with load.on(list(mesh.cluster.api.values())):
        for issuer, trusted in [(mesh.root, [mesh.root])] * 4 + mesh.root_rotation() + [(mesh.root, [mesh.root])] * 3:
            mesh.rotate(issuer, trusted)
            mesh.wait_for_call(mesh.nodes, GENERATE)
        mesh.coordinators.drain(mesh.coordinators.inbound)
        for path in STREAMS:
            mesh.wait_for_call(mesh.coordinators, path)
        load.wait_for_more_answers()
    mesh.assert_no_fault(load)
    assert mesh.nodes.count(CALLS) - before >= len(load.answers)


def test_a_sidecar_refuses_plaintext_and_callers_without_a_certificate(mesh: Mesh) -> None:
    anonymous = ssl.create_default_context(cafile=mesh.root / "cert.pem")
    anonymous.check_hostname = False
    for sidecar, is_encrypted in itertools.product(mesh.sidecars, (False, True)):
        refusals = "^listener.*ssl.fail_verify_no_cert" if is_encrypted else "^listener.*ssl.connection_error"
        before, reply = sidecar.count(refusals), b""
        plain = socket.create_connection(("127.0.0.1", sidecar.inbound[0].inbound), PATIENCE_SECONDS)
        with suppress(ConnectionError, ssl.SSLError), anonymous.wrap_socket(plain) if is_encrypted else plain as peer:
            peer.sendall(b"GET / HTTP/1.1\r\nHost: helixflow\r\n\r\n")
            reply = peer.recv(1024)
        assert b"HTTP" not in reply
        assert sidecar.count(refusals) > before


@pytest.mark.parametrize("fault", ["root", "identity"])
def test_requests_fail_while_nodes_have_a_wrong_certificate(mesh: Mesh, expected: dict[str, str], fault: str) -> None:
    mesh.declare("grpc")
    issuer = create_root(mesh.folder / "unknown-root") if fault == "root" else mesh.root
    identity = TRUST_DOMAIN + "other" if fault == "identity" else None
    load = Load(expected)
    with load.on(list(mesh.cluster.api.values())):
        mesh.nodes.rotate(f"wrong-{fault}", issuer, [mesh.root], identity)
        wait_until("a request fails", lambda: load.failures)
        mesh.rotate(mesh.root, [mesh.root])
        load.wait_for_more_answers()
    assert mesh.coordinators.count("^cluster.*ssl.fail_verify_" + ("error" if fault == "root" else "san")) > 0


def test_no_request_fails_while_the_root_rotates_and_tcp_connections_are_cut(
    mesh: Mesh, expected: dict[str, str]
) -> None:
    """A sidecar that only passes on bytes cannot wait for the end of a call: streams must go on at the other node."""
    mesh.declare("tcp")
    load, before = Load(expected), len(mesh.cluster.logged(STREAM_MOVES))
    links = itertools.cycle(mesh.nodes.inbound)

    def cut_a_stream() -> bool:
        mesh.nodes.drain([next(links)])
        return len(mesh.cluster.logged(STREAM_MOVES)) > before

    with load.on(list(mesh.cluster.api.values())):
        for issuer, trusted in mesh.root_rotation():
            mesh.rotate(issuer, trusted)
            wait_until("a stream was cut while it ran", cut_a_stream)
        mesh.coordinators.drain(mesh.coordinators.inbound)
        for sidecar in mesh.sidecars:
            mesh.wait_for_call(sidecar, "-")
        load.wait_for_more_answers()
    mesh.assert_no_fault(load)


# The last test, since the cluster stays smaller.
def test_no_request_fails_when_the_leader_and_a_node_die_behind_their_sidecars(
    mesh: Mesh, expected: dict[str, str]
) -> None:
    """A sidecar accepts connections for a dead process, and answers its calls itself."""
    mesh.declare("grpc")
    cluster, load = mesh.cluster, Load(expected)
    leader = f"coordinator-{wait_until('there is a leader', lambda: cluster.status()['leader'])}"
    with load.on([port for name, port in cluster.api.items() if name != leader]):
        load.wait_for_more_answers()
        assert cluster.logged(HEALTH_CHANGES) == []
        cluster.processes[leader].kill()
        cluster.processes["node-1"].kill()
        changes = wait_until("a new leader judges the node lost", lambda: cluster.logged(HEALTH_CHANGES))
        load.wait_for_more_answers()
    print(f"{len(load.answers)} answers, {len(load.failures)} failures")
    assert load.failures == []
    assert mesh.coordinators.count("upstream_cx_connect_fail") > 0
    assert len({line.partition(" node=")[2].split()[0] for line in changes}) == 1, changes
