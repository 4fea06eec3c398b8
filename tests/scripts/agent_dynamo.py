"""NVIDIA Dynamo in the agents' benchmark: its own frontend and router, before the same stand-ins as the other routers.

Each stand-in gets a worker, agent_dynamo_worker.py. The processes find each other through files, and send their events
with ZeroMQ, so neither etcd nor NATS runs.
"""

import contextlib
import functools
import json
import os
import pathlib
import shutil
import socket
import sys
import time
from collections.abc import Iterator

from agent_engine import BLOCK, Settings
from agent_routers import ENGINE, MODEL, REPLICAS, Engines, Router, free_port, running, wait_until, write_settings

WORKER = pathlib.Path(__file__).with_name("agent_dynamo_worker.py")
# The frontend's options, by column. The tuned one keeps sessions on their workers, continues the streams of a lost
# worker, and has the faster tokenizer.
COLUMNS = {
    "Dynamo": "--router-mode kv",
    "Dynamo-tuned": "--router-mode kv --router-session-affinity-ttl-secs 600 --migration-limit 3 --tokenizer fastokens",
}
# The end token of the benchmark's tokenizer. Dynamo refuses a model whose configuration names none.
END_TOKEN = 100_257
# The frontend finds its workers one by one, and does not say when it has all.
DISCOVERY_SECONDS = 10
IS_ISOLATED = "BENCH_AGENTS_IS_ISOLATED"


def isolate() -> None:
    """Starts this program again in a network namespace that has only loopback, unless it is in one.

    Dynamo's event publishers listen on all addresses, whichever they are told to advertise.
    """
    if IS_ISOLATED in os.environ:
        return
    if not (shutil.which("unshare") and shutil.which("ip")):
        sys.exit("Dynamo runs in a network namespace: install util-linux and iproute2, or omit it from --columns")

    namespaces = ["--net"] if os.geteuid() == 0 else ["--net", "--map-root-user"]
    with_loopback = ["sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    command = ["unshare", *namespaces, *with_loopback, sys.executable, "-B", *sys.argv]
    os.execvpe("unshare", command, {**os.environ, IS_ISOLATED: "1"})


def is_listening(port: int) -> bool:
    with socket.create_connection(("127.0.0.1", port)):
        return True


def copy_model(model: pathlib.Path, folder: pathlib.Path) -> pathlib.Path:
    copy = shutil.copytree(model, folder / MODEL)
    config = json.loads((copy / "config.json").read_text())
    (copy / "config.json").write_text(json.dumps({**config, "eos_token_id": END_TOKEN}))
    return copy


def environment(folder: pathlib.Path) -> list[str]:
    variables = {
        "HOME": folder,
        "HF_HUB_OFFLINE": 1,
        "DYN_LOG": "warn",
        "DYN_DISCOVERY_BACKEND": "file",
        "DYN_FILE_KV": folder / "discovery",
        "DYN_EVENT_PLANE": "zmq",
    }
    for server in ("HTTP", "SYSTEM", "EVENT_PLANE", "TCP_RPC", "TCP_RESPONSE_STREAM"):
        variables[f"DYN_{server}_HOST"] = "127.0.0.1"

    return ["env", *(f"{name}={value}" for name, value in variables.items())]


@contextlib.contextmanager
def dynamo(python: str, model: pathlib.Path, folder: pathlib.Path, column: str, engines: Engines) -> Iterator[Router]:
    """The router's CPU time includes that of the workers, which do the work of vLLM's API server."""
    router = Router([free_port()], [], write_settings(folder, **engines.settings))
    settings = Settings(**json.loads(router.settings.read_text()))
    interpreter = [*environment(folder), python, "-B"]

    worker = [*interpreter, WORKER, "--model", copy_model(model, folder), "--name", MODEL, "--block", BLOCK]
    worker += ["--gpu-tokens", settings.cache_tokens, "--host-tokens", engines.host_tier // settings.bytes_per_token]

    with contextlib.ExitStack() as stack:
        frontend = [*interpreter, "-m", "dynamo.frontend", "--http-port", router.ports[0], *COLUMNS[column].split()]
        router.processes.append(stack.enter_context(running(frontend, folder)))

        for _ in range(REPLICAS):
            engine_port = free_port()
            events_port = free_port()
            ports = ["--engine-port", engine_port, "--events-port", events_port]
            router.processes.append(stack.enter_context(running([*worker, *ports], folder)))

            # An engine drops its events until their subscriber listens.
            wait_until(functools.partial(is_listening, events_port), folder)
            events = ["--kv-events-config", json.dumps({"endpoint": f"tcp://127.0.0.1:{events_port}"})]
            engine = [*ENGINE, router.settings, "--port", engine_port, *events, *engines.tier_arguments()]
            stack.enter_context(running(engine, folder))
            wait_until(functools.partial(is_listening, engine_port), folder)

        wait_until(router.answers, folder)
        time.sleep(DISCOVERY_SECONDS)
        yield router
