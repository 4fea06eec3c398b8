"""A GPU machine with its own network, processes, disk and Docker, and the faults of its hardware."""

import json
import os
import signal
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

from processes import wait_until

BOOT_SCRIPT = Path(__file__).with_name("boot.sh")
# The bridge of container_host.sh.
SWITCH = "eth0"
PATH = "/usr/local/bin:/usr/bin:/usr/sbin"
# The time in which a machine that reboots is off. It is longer than a node's lease, and than a gateway holds a request.
REBOOT_SECONDS = 35
# `ssh` finds the first process of each machine here.
PID_FILES = Path("/run/machines")
SSH = f"""
[ "$1" = -o ] && shift 2
pid=$(cat {PID_FILES}/$1) || exit 255
shift
exec nsenter --target "$pid" --all \\
    env --ignore-environment --chdir=/var/lib/root PATH={PATH} HOME=/var/lib/root USER=root sh -c "$*"
"""


def run(command: str) -> None:
    subprocess.run(command.split(), check=True)


class Machine:
    def __init__(self, number: int, folder: Path, gpus: int, nvml_stub: Path, python: Path) -> None:
        self.number = number
        self.name = f"gpu-{number}"
        self.address = f"10.0.0.{number}"
        self.node = f"node-{number}"
        self.port = f"port{number}"
        self.disk = folder / self.name
        self.nvml_stub = nvml_stub
        self.python = python

        # The engines note their starts here, and find their orders.
        self.notes = self.disk / "var/lib/notes"
        self.notes.mkdir(parents=True)
        self.notes.chmod(0o777)

        self.gpus: list[dict[str, Any]] = [
            {"uuid": f"GPU-{number}-{index}", "name": "NVIDIA H100 80GB HBM3", "used": 0, "xids": []}
            for index in range(gpus)
        ]
        self.write_gpus()

        self.first_process = 0
        self.boots = 0

    def switch_on(self) -> None:
        """Boots the machine, and boots it again whenever it has gone down."""

        def keep_booting() -> None:
            while True:
                self.run_until_shutdown()
                time.sleep(REBOOT_SECONDS)

        threading.Thread(target=keep_booting, daemon=True).start()

    def run_until_shutdown(self) -> None:
        environment = {
            "PATH": PATH,
            "HOME": "/var/lib/root",
            "HELIXFLOW_NVML_LIBRARY": str(self.nvml_stub),
            "HELIXFLOW_NVML_STUB": "/var/lib/notes/nvml.json",
            "HELIXFLOW_SYSFS": "/nowhere",
        }
        namespaces = ["unshare", "--ipc", "--mount", "--net", "--pid", "--uts", "--fork", "--mount-proc"]
        with (self.disk / "boot.log").open("a") as log:
            command: list[str | Path] = [*namespaces, BOOT_SCRIPT, self.name, self.disk, self.python]
            unshare = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

        children = Path(f"/proc/{unshare.pid}/task/{unshare.pid}/children")
        self.first_process = int(wait_until(f"{self.name} has a process", children.read_text))

        # A card keeps its address through a reboot, so the other machines' ARP caches stay valid.
        card = f"eth0 address 02:00:00:00:00:0{self.number} netns {self.first_process}"
        run(f"ip link add {self.port} type veth peer name {card}")
        run(f"ip link set {self.port} master {SWITCH} up")

        PID_FILES.mkdir(exist_ok=True)
        (PID_FILES / self.name).write_text(str(self.first_process))
        self.boots += 1

        unshare.wait()
        (PID_FILES / self.name).unlink()

        # Sockets that still wait for an answer would keep the old network alive.
        subprocess.run(["ip", "link", "delete", self.port], check=False, stderr=subprocess.DEVNULL)

    def wait_for_boot(self, number: int) -> None:
        """Waits until the machine has booted so many times, and manages its services."""

        def has_booted() -> bool:
            return self.boots >= number and self.file("/run/services").exists()

        wait_until(f"{self.name} has booted", has_booted)

    def file(self, path: str) -> Path:
        """Returns a file of the running machine, as seen from outside."""
        return Path(f"/proc/{self.first_process}/root{path}")

    def cut_power(self) -> None:
        """Ends all processes at once. No peer is told that its connections have closed."""
        self.unplug()
        os.kill(self.first_process, signal.SIGKILL)

    def unplug(self) -> None:
        run(f"ip link set {self.port} down")

    def plug_in(self) -> None:
        run(f"ip link set {self.port} up")

    def set_isolated(self, is_isolated: bool) -> None:
        """Two isolated machines reach everybody except each other."""
        run(f"bridge link set dev {self.port} isolated {'on' if is_isolated else 'off'}")

    def report_xid(self, gpu: int, xid: int) -> None:
        self.gpus[gpu]["xids"].append(xid)
        self.write_gpus()

    def write_gpus(self) -> None:
        # The stub of NVML reads the file at each call.
        draft = self.notes / "nvml.draft"
        draft.write_text(json.dumps({"driver": "580.65.06", "gpus": self.gpus}))
        draft.replace(self.notes / "nvml.json")

    def engine_starts(self) -> int:
        """Returns the number of starts so far, as the engines themselves have noted them."""
        notes = self.notes / "starts"
        return len(notes.read_text().splitlines()) if notes.exists() else 0
