"""A stand-in for systemd and `systemctl`, which treats HelixFlow's two services as their units say.

    services.py init                          runs as the machine's first process
    services.py VERB [OPTION...] [UNIT...]    is `systemctl`

Both sides share their state as files in /run/services. `make verify-systemd` tests the units with the real systemd.
"""

import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

STATE = Path("/run/services")
SHUTDOWN = STATE / "shutdown"
ROLES = ("coordinator", "node")
RESTART_SECONDS = 1
POLL_SECONDS = 0.05
WAIT_SECONDS = 600


def wait_for(what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not holds():
        if time.monotonic() > deadline:
            sys.exit(f"waited in vain for {what}")
        time.sleep(POLL_SECONDS)


class Service:
    def __init__(self, role: str) -> None:
        self.role = role
        self.config = f"/etc/helixflow/{role}.toml"

        # Each of these files is a flag.
        self.enabled = Path(f"/etc/systemd/system/helixflow-{role}.enabled")
        self.wanted = STATE / f"{role}.wanted"
        self.ready = STATE / f"{role}.ready"

        self.pid_file = STATE / f"{role}.pid"
        self.notify_socket = STATE / f"{role}.notify"

    def main_pid(self) -> int:
        """Returns 0 if the service has no process."""
        try:
            return int(self.pid_file.read_text())
        except FileNotFoundError:
            return 0

    def set_main_pid(self, pid: int) -> None:
        draft = self.pid_file.with_suffix(".draft")
        draft.write_text(str(pid))
        draft.replace(self.pid_file)

    def send(self, number: signal.Signals) -> None:
        if pid := self.main_pid():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def helixflow(self, verb: str) -> list[str]:
        return ["helixflow", self.role, verb, "--config", self.config]

    def start(self) -> None:
        self.wanted.touch()
        wait_for(f"the start of the {self.role}", self.ready.exists)

    def stop(self) -> None:
        self.wanted.unlink(missing_ok=True)
        self.send(signal.SIGTERM)
        wait_for(f"the end of the {self.role}", lambda: not self.main_pid())

        if self.role == "node":
            subprocess.run(self.helixflow("stop-engines"), check=True, stdout=subprocess.DEVNULL)

    def restart(self) -> None:
        self.ready.unlink(missing_ok=True)
        self.send(signal.SIGUSR2 if self.role == "node" else signal.SIGTERM)
        self.start()


class Supervisor:
    """Keeps one service running while it is wanted."""

    def __init__(self, service: Service) -> None:
        self.service = service
        self.next_start = 0.0
        self.notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.notifications.bind(str(service.notify_socket))

        if service.enabled.exists():
            service.wanted.touch()

    def fileno(self) -> int:
        return self.notifications.fileno()

    def start_if_due(self) -> None:
        service = self.service
        if service.main_pid() or not service.wanted.exists() or time.monotonic() < self.next_start:
            return

        log = (os.POSIX_SPAWN_OPEN, 1, f"/var/log/{service.role}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        pid = os.posix_spawnp(
            "helixflow",
            service.helixflow("run"),
            os.environ | {"NOTIFY_SOCKET": str(service.notify_socket)},
            file_actions=[log, (os.POSIX_SPAWN_DUP2, 1, 2)],
            setsid=True,
        )
        service.set_main_pid(pid)

    def read_notification(self) -> None:
        for line in self.notifications.recv(4096).decode().splitlines():
            key, _, value = line.partition("=")
            if key == "MAINPID":
                self.service.set_main_pid(int(value))
            elif key == "READY":
                self.service.ready.touch()

    def note_exit(self, pid: int, status: int) -> None:
        if pid != self.service.main_pid():
            return

        self.service.ready.unlink(missing_ok=True)
        self.service.pid_file.unlink()
        if status != 0:
            self.next_start = time.monotonic() + RESTART_SECONDS


def init() -> None:
    STATE.mkdir()
    supervisors = [Supervisor(Service(role)) for role in ROLES]

    while not SHUTDOWN.exists():
        # A reloaded coordinator names its successor before it exits, so the notifications come first.
        while notified := select.select(supervisors, [], [], POLL_SECONDS)[0]:
            notified[0].read_notification()

        # Docker is always there, so this process is never without a child.
        while (exited := os.waitpid(-1, os.WNOHANG))[0]:
            for supervisor in supervisors:
                supervisor.note_exit(*exited)

        for supervisor in supervisors:
            supervisor.start_if_due()


def control(verb: str, service: Service) -> None:
    if verb == "enable":
        service.enabled.touch()
        service.start()
    elif verb == "start":
        service.start()
    elif verb == "stop":
        service.stop()
    elif verb == "restart":
        service.restart()
    elif verb == "reload":
        sys.exit(subprocess.run(service.helixflow("reload"), check=False, stdout=subprocess.DEVNULL).returncode)
    elif verb == "kill":
        service.send(signal.SIGKILL)
    elif verb == "show":
        print(service.main_pid())
    else:
        sys.exit(f"the stand-in for systemctl does not know `{verb}`")


def systemctl(verb: str, arguments: list[str]) -> None:
    # The command returns at once, and the machine goes down afterwards.
    if verb == "reboot":
        command = [sys.executable, "-B", __file__, "shut-down"]
        subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True)

    if verb == "shut-down":
        for role in reversed(ROLES):
            Service(role).stop()
        SHUTDOWN.touch()

    for unit in arguments:
        if not unit.startswith("-"):
            control(verb, Service(unit.removeprefix("helixflow-")))


if __name__ == "__main__":
    if sys.argv[1] == "init":
        init()
    else:
        systemctl(sys.argv[1], sys.argv[2:])
