"""The team: it sets its cluster up as the manual says, and its people work on it."""

import http.client
import json
import ssl
import time
from contextlib import closing
from pathlib import Path
from typing import Any

from month.agents import ADDRESS, MODEL, Agent, Request
from month.engines import FIRST_IMAGE, FIRST_MODEL, Engines
from month.machine import Machine
from month.office import CHAT_URL, Chat, Shell
from processes import wait_until

TENANT = "team"
PEOPLE = ("ann", "ben", "cem", "dia", "eli", "fay", "gus", "hal", "ivy", "jon", "kim", "lea")
# The person whose last day is one of the events.
LEAVER = "bob"

# The one setting that shortens the month: problems are notified after this many seconds instead of 60.
NOTIFICATION_DELAY_SECONDS = 5
COORDINATOR_KEYS = f'certificate_hosts = ["{ADDRESS}"]\n'
COORDINATOR_TABLES = f"""
[notifications]
delay_s = {NOTIFICATION_DELAY_SECONDS}

[[notifications.webhooks]]
name = "team-chat"
url = "{CHAT_URL}"
"""

PATIENCE_SECONDS = 600
STATUS_INTERVAL_SECONDS = 1


class Team:
    def __init__(self, machines: list[Machine], engines: Engines, binary: Path, shell: Shell, chat: Chat) -> None:
        self.machines = machines
        self.engines = engines
        self.binary = binary
        self.shell = shell
        self.chat = chat

        self.keys: dict[str, str] = {}
        self.agents: list[Agent] = []
        self.requests: list[Request] = []
        self.has_leaver_left = False

    def set_up(self) -> None:
        first, *others = self.machines
        self.create_cluster(first)
        for machine in others:
            self.add_coordinator(machine)
            self.add_node(machine)

        self.shell.run("helixflow notifications test")
        self.shell.run(
            f"helixflow model add {FIRST_MODEL} --name {MODEL} --replicas {len(self.machines)} "
            f"{self.engines.model_options} --rollback-on-regression"
        )
        self.wait_until_whole()

    def create_cluster(self, machine: Machine) -> None:
        self.pull_image(machine)
        self.ssh(machine, f"{self.binary} install coordinator")
        self.ssh(machine, f"{self.binary} install node")
        self.ssh(machine, f"helixflow init --node {self.engines.join_options}")
        self.configure_coordinator(machine)
        self.configure_node(machine)
        self.ssh(machine, "systemctl enable --now helixflow-coordinator helixflow-node")

        token = self.ssh(machine, "helixflow token create --role operator --name ann").strip()
        self.shell.run(f"helixflow join {machine.name}:7100 --token {token}")
        self.shell.run("helixflow certificate authorities > authorities.pem")
        self.shell.environment["HELIXFLOW_ENDPOINT"] = ",".join(f"{each.name}:7100" for each in self.machines)

    def add_coordinator(self, machine: Machine) -> None:
        self.shell.run(f"helixflow token create --command --role coordinator | ssh {machine.name} sh")
        self.configure_coordinator(machine)
        self.ssh(machine, "systemctl reload helixflow-coordinator")

    def add_node(self, machine: Machine) -> None:
        self.pull_image(machine)
        line = f'"$(helixflow token create --command) {self.engines.join_options}"'
        self.shell.run(f"echo {line} | ssh {machine.name} sh")

        self.configure_node(machine)
        self.ssh(machine, "systemctl restart helixflow-node")

    def pull_image(self, machine: Machine) -> None:
        if not self.engines.is_real:
            self.ssh(machine, f"docker pull {FIRST_IMAGE}")

    def configure_coordinator(self, machine: Machine) -> None:
        self.write_config(
            machine, "coordinator", COORDINATOR_KEYS + self.config(machine, "coordinator") + COORDINATOR_TABLES
        )

    def configure_node(self, machine: Machine) -> None:
        config = self.config(machine, "node")

        # Without an image, `join` only names the engine. Further keys need a table.
        if self.engines.is_real:
            config = config.replace('engines = ["vllm"]\n', "") + '\n[[engines]]\nextends = "vllm"\n'
        self.write_config(machine, "node", config + self.engines.keys)

    def config(self, machine: Machine, role: str) -> str:
        return machine.file(f"/etc/helixflow/{role}.toml").read_text(encoding="utf-8")

    def write_config(self, machine: Machine, role: str, text: str) -> None:
        machine.file(f"/etc/helixflow/{role}.toml").write_text(text, encoding="utf-8")

    def ssh(self, machine: Machine, line: str) -> str:
        return self.shell.run(f"ssh {machine.name} {line}")

    def inflict(self, machine: Machine, line: str) -> None:
        """Causes a fault by a command."""
        self.shell.run(f"ssh {machine.name} {line}", is_noted=False)

    def kill(self, machine: Machine, role: str) -> None:
        self.inflict(machine, f"systemctl kill --kill-whom=main --signal=KILL helixflow-{role}")

    def read(self, command: str) -> Any:
        """Returns the JSON of a command that only looks at the cluster."""
        return json.loads(self.shell.run(f"helixflow {command} --json", is_noted=False))

    def leader(self) -> Machine:
        members = self.read("coordinator list")["members"]
        leader = next(member for member in members if member["role"] == "leader")
        host = leader["grpc"].partition(":")[0]
        return next(machine for machine in self.machines if host in (machine.name, machine.address))

    def wait_until_whole(self) -> None:
        """Waits until each machine has a voter and a ready replica."""

        def is_whole() -> bool:
            time.sleep(STATUS_INTERVAL_SECONDS)
            roles = sorted(member["role"] for member in self.read("coordinator list")["members"])
            nodes = self.read("status --confirmed")["nodes"]
            phases = [[replica["phase"] for replica in node["replicas"]] for node in nodes if node["health"] == "live"]

            return roles == ["leader", "voter", "voter"] and phases == [["ready"]] * len(self.machines)

        wait_until("each machine has a voter and a ready replica", is_whole, PATIENCE_SECONDS)

    def tls(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.shell.home / "authorities.pem")

    def call_console(self, path: str, body: dict[str, Any], session: str = "") -> Any:
        headers = {"content-type": "application/json", "origin": f"https://{ADDRESS}"}
        if session:
            headers["authorization"] = f"Bearer {session}"

        with closing(http.client.HTTPSConnection(ADDRESS, context=self.tls())) as connection:
            connection.request("POST", path, json.dumps(body), headers)
            response = connection.getresponse()
            if response.status >= http.HTTPStatus.BAD_REQUEST:
                raise AssertionError(f"{path} has answered {response.status}: {response.read().decode()}")
            return json.load(response)

    def invite(self, person: str) -> None:
        """Lets a person sign in to the console, and create a key there."""
        link = self.shell.run(f"helixflow console --name {person}@example.com --role member --tenant {TENANT}")
        session = self.call_console("/console/sign-in", {"link": link.strip().split("#link=")[1]})["session"]
        self.keys[person] = self.call_console("/console/keys", {"name": "laptop", "days": 31}, session)["key"]

    def new_agent(self, person: str, key: str) -> Agent:
        return Agent(person, key, self.tls(), self.engines.workload, self.requests)

    def start_work(self) -> None:
        self.invite(LEAVER)

        for person in PEOPLE[: self.engines.workload.people]:
            self.invite(person)
            agent = self.new_agent(person, self.keys[person])
            agent.thread.start()
            self.agents.append(agent)

    def wait_for_answers(self) -> None:
        """Waits until each agent has ended a request that it began after this call."""
        now = time.monotonic()
        people = {agent.person for agent in self.agents}

        def have_all_ended() -> bool:
            return people <= {request.person for request in self.requests if request.began > now}

        wait_until("each agent has ended a request", have_all_ended, PATIENCE_SECONDS)
