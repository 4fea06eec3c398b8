"""All that is not the cluster: the admin's shell, the team's chat, and the load balancer."""

import json
import os
import re
import subprocess
import threading
import time
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from month.engines import write_program
from month.machine import SSH, SWITCH, run
from processes import ROOT

ADDRESS = "10.0.0.254"
CHAT_PORT = 8080
CHAT_URL = f"http://chat.example:{CHAT_PORT}/hook"
COMMAND_SECONDS = 1200
TITLE = re.compile(r"^(CRITICAL|WARNING|RESOLVED): (\w+) for (.+?), (?:since|after) .*(\nAt )?", re.MULTILINE)


def set_up_network(machines: int) -> None:
    run("hostname laptop")
    run(f"ip address add {ADDRESS}/24 dev {SWITCH}")

    # A bridge would take the lowest address of its ports, which come and go.
    run(f"ip link set {SWITCH} address 02:00:00:00:00:fe")

    lines = ["127.0.0.1 localhost", f"{ADDRESS} laptop llm.example chat.example registry.example"]
    lines += [f"10.0.0.{number} gpu-{number}" for number in range(1, machines + 1)]
    Path("/etc/hosts").write_text("\n".join(lines) + "\n")


def start_load_balancer(haproxy: Path, folder: Path) -> None:
    """Starts HAProxy with the manual's configuration, unchanged."""
    guide = (ROOT / "docs/operate/load-balancer.md").read_text(encoding="utf-8")
    config = folder / "haproxy.cfg"
    config.write_text(guide.split("```text\n")[1].split("```")[0])

    with (folder / "haproxy.log").open("w") as log:
        subprocess.Popen([haproxy, "-f", config], stdout=log, stderr=log)


class Transcript:
    """The commands with their output, and the chat's messages, in the order in which they came."""

    def __init__(self, file: Path) -> None:
        self.file = file

    def add(self, text: str) -> None:
        with self.file.open("a", encoding="utf-8") as file:
            print(f"[{time.strftime('%H:%M:%S')}]\n{text}\n", file=file)


class CommandError(OSError):
    """A command has failed. As an `OSError`, it means "not yet" to `wait_until`."""


class Shell:
    """The shell on the admin's laptop, which reaches the machines with `ssh`."""

    def __init__(self, binary: Path, folder: Path, transcript: Transcript) -> None:
        self.home = folder / "laptop"
        self.transcript = transcript
        self.history: list[str] = []

        programs = self.home / "bin"
        write_program(programs / "ssh", SSH)
        (programs / "helixflow").symlink_to(binary)
        self.environment = {"PATH": f"{programs}:{os.environ['PATH']}", "HOME": str(self.home), "USER": "ann"}

    def run(self, line: str, *, exit_code: int = 0, is_noted: bool = True) -> str:
        """Runs a line, and returns its standard output. A line that is not noted is the test's, and not the admin's."""
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", line],
            cwd=self.home,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=COMMAND_SECONDS,
            check=False,
        )

        # A terminal shows only the last state of a progress bar.
        messages = re.sub(r"[^\n]*\r", "", done.stderr.decode())
        output = done.stdout.decode()

        if is_noted:
            self.history.append(line)
            self.transcript.add(f"$ {line}\n{messages}{output}".rstrip())
        if done.returncode != exit_code:
            raise CommandError(f"`{line}` has exited with {done.returncode}: {messages}")
        return output


@dataclass(frozen=True)
class Notification:
    name: str
    subject: str
    # CRITICAL, WARNING or RESOLVED.
    label: str

    @property
    def is_resolved(self) -> bool:
        return self.label == "RESOLVED"


class Chat:
    """An incoming webhook, which keeps the title of each problem that it is told of."""

    def __init__(self, transcript: Transcript) -> None:
        self.notifications: list[Notification] = []
        notifications = self.notifications
        # The number of notifications that came from coordinators whose data is lost.
        self.forgotten = 0

        class Hook(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                text = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["text"]
                transcript.add(text)
                for label, name, subject, cause in TITLE.findall(text):
                    # A problem that has begun and ended while the chat was out of reach is told in one go,
                    # without its severity.
                    if cause:
                        notifications.append(Notification(name, subject, "WARNING"))
                    notifications.append(Notification(name, subject, label))

                self.send_response(200)
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, format: str, *args: Any) -> None:
                """Logs nothing."""

        server = ThreadingHTTPServer((ADDRESS, CHAT_PORT), Hook)
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def forget_problems(self) -> None:
        """A restored cluster cannot announce the end of a problem that it knows nothing of."""
        self.forgotten = len(self.notifications)

    def open_problems(self) -> set[str]:
        """Returns the names of the problems whose last message does not say that they have ended."""
        latest = {(told.name, told.subject): told for told in self.notifications[self.forgotten :]}
        return {told.name for told in latest.values() if not told.is_resolved}
