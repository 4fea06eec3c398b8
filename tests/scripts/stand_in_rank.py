"""The stand-in engine as a rank of a group, with the flags of vLLM or SGLang, and vLLM's ways to fail.

The head opens its port once every follower has connected. Each token then passes all followers, or with data
parallelism the one of its rank. If a follower is gone, requests hang and `/health` stays 200. A follower outlives its
head, and no rank ends on SIGTERM. In FOLDER, the files `never-joins-RANK` and `dies-loading-RANK` order these faults
once, `broken-NODE` orders the second at every start, and `wedged-rank-N` hangs a data-parallel rank while it exists.
While the file `hold-ranks` exists, each answer waits before its tenth event.
With the file `open-ports`, each rank accepts anybody on a random port of all interfaces, as vLLM's workers do.
Each rank notes its arguments and its interface in `rank-PID`, and each request its data-parallel rank in `requests`.
Every rank reads the path of an adapter itself. With the flags of a role, the head acts as in stand_in_roles.py.
Usage: as stand_in_engine.py
"""

import contextlib
import json
import os
import signal
import socket
import sys
import threading
import time
from typing import Any

import stand_in_engine as engine
import stand_in_roles as roles
from stand_in_engine import DATA, FOLDER, IS_SGLANG, NODES, flag

RANK = int(flag("--node-rank", "0"))
HOST, _, PORT = flag("--dist-init-addr", "127.0.0.1:0").rpartition(":")
HEAD = flag("--master-addr", HOST), int(flag("--master-port", PORT))
# Later than the last event of a health probe.
HELD_EVENT = 10
followers: dict[int, tuple[socket.socket, threading.Lock]] = {}


def hang() -> None:
    time.sleep(3600)


def follower_has(rank: int, path: str) -> bool:
    connection, lock = followers[rank]
    with lock:
        with contextlib.suppress(OSError):
            connection.sendall(f"{path}\n".encode())
            if answer := connection.recv(1):
                return bool(answer[0])
        hang()
    return False


class RankHandler(engine.Handler):
    events_sent = 0

    def is_held(self) -> bool:
        return self.events_sent == HELD_EVENT and (FOLDER / "hold-ranks").exists()

    def stream(self, request: dict[str, Any]) -> None:
        with open(FOLDER / "requests", "a") as notes:
            print(self.data_rank(), len(request["prompt"]), file=notes)
        self.events_sent = 0
        super().stream(request)

    def send(self, data: str) -> None:
        self.events_sent += 1
        while (FOLDER / f"wedged-rank-{self.data_rank()}").exists() or self.is_held():
            time.sleep(0.02)
        for rank in followers:
            if DATA == 1 or self.data_rank() * NODES // DATA == rank:
                follower_has(rank, "/")
        super().send(data)

    def ranks_can_read(self, path: str) -> bool:
        return all(follower_has(rank, f"{path}/adapter_config.json") for rank in followers)


class RankWithRole(RankHandler, roles.RoleHandler):
    """The head of a prefill or a decode replica."""


def follow() -> None:
    while (connection := socket.socket()).connect_ex(HEAD) != 0:
        connection.close()
        time.sleep(0.05)
    try:
        connection.sendall(bytes([RANK]))
        for path in connection.makefile():
            connection.sendall(bytes([os.path.exists(path.strip())]))
    finally:
        hang()


def log_the_wait() -> None:
    """Falls silent two seconds after a follower that never joins, however late that one has started."""
    attempt = 1
    while any(FOLDER.glob("never-joins-*")):
        print(f"Waiting for the other ranks, attempt {attempt}", flush=True)
        time.sleep(0.5)
        attempt += 1
    time.sleep(2)
    print(f"Waiting for the other ranks, attempt {attempt}", flush=True)


def gather() -> None:
    server = socket.create_server(("", HEAD[1]))
    while len(followers) < NODES - 1:
        connection = server.accept()[0]
        followers[connection.recv(1)[0]] = connection, threading.Lock()


def accept_anybody() -> None:
    server = socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True, backlog=32)
    while True:
        server.accept()[0].close()


def main() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    node = engine.node_name()
    note = {"node": node, "rank": RANK, "arguments": sys.argv[5:], "interface": os.environ.get("GLOO_SOCKET_IFNAME")}
    (FOLDER / f"new-{os.getpid()}").write_text(json.dumps(note))
    (FOLDER / f"new-{os.getpid()}").rename(FOLDER / f"rank-{os.getpid()}")
    if (FOLDER / "open-ports").exists():
        threading.Thread(target=accept_anybody, daemon=True).start()
    if engine.has_fault(f"never-joins-{RANK}"):
        hang()
    if engine.has_fault(f"dies-loading-{RANK}") or (FOLDER / f"broken-{node}").exists():
        engine.die("torch.OutOfMemoryError: CUDA out of memory.")
    if "--headless" in sys.argv or (IS_SGLANG and RANK > 0):
        follow()
    if NODES > 1:
        threading.Thread(target=log_the_wait).start()
        gather()
    engine.main(RankWithRole if roles.CONFIG or flag("--disaggregation-mode") else RankHandler)


if __name__ == "__main__":
    main()
