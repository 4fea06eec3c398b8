"""The month's events. Each causes a fault or a change, and then does what its runbook says."""

import json
import random
import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass

from month import script
from month.agents import MODEL
from month.engines import BAD_IMAGE, NEW_IMAGE, NEXT_MODEL
from month.machine import Machine
from month.team import LEAVER, PATIENCE_SECONDS, Team
from processes import wait_until

# The length of a network's fault. It is longer than a node's lease, and than a gateway holds a request.
OUTAGE_SECONDS = 40
# The conversations of so many further agents do not fit into the caches.
RUSH_AGENTS = 70
RUSH_SECONDS = 45
NOTIFICATION_SECONDS = 120
CRASHING_AGENT = "second-agent-of-ann"
HARMLESS_XID = 63
FALLEN_OFF_THE_BUS_XID = 79


@dataclass
class Day:
    team: Team
    random: random.Random
    # The number of notifications that the chat had when the day began.
    earlier_notifications: int

    def any_machine(self) -> Machine:
        return self.random.choice(self.team.machines)

    def run(self, line: str, exit_code: int = 0) -> str:
        return self.team.shell.run(line, exit_code=exit_code)

    def notified_problems(self) -> set[str]:
        today = self.team.chat.notifications[self.earlier_notifications :]
        return {notification.name for notification in today if not notification.is_resolved}

    def critical_problems(self) -> set[str]:
        today = self.team.chat.notifications[self.earlier_notifications :]
        return {notification.name for notification in today if notification.label == "CRITICAL"}

    def wait_for_notification(self, name: str) -> None:
        """Goes on without the notification after a while, so that the table shows its absence."""
        deadline = time.monotonic() + NOTIFICATION_SECONDS
        while name not in self.notified_problems() and time.monotonic() < deadline:
            time.sleep(0.1)


def switch_reboots(day: Day) -> None:
    for machine in day.team.machines:
        machine.unplug()

    time.sleep(OUTAGE_SECONDS)
    for machine in day.team.machines:
        machine.plug_in()

    day.team.wait_until_whole()
    day.run("helixflow status")


def link_breaks(day: Day) -> None:
    # A link of the leader is the harder case, since the leader decides which nodes are lost.
    leader = day.team.leader()
    other = day.random.choice([machine for machine in day.team.machines if machine is not leader])

    leader.set_isolated(True)
    other.set_isolated(True)
    time.sleep(OUTAGE_SECONDS)
    day.run("helixflow status")

    leader.set_isolated(False)
    other.set_isolated(False)


def node_is_killed(day: Day) -> None:
    day.team.kill(day.any_machine(), "node")
    day.team.wait_for_answers()
    day.run("helixflow status")


def leader_is_killed(day: Day) -> None:
    day.team.kill(day.team.leader(), "coordinator")
    day.team.wait_for_answers()
    day.run("helixflow coordinator list")


def machine_reboots(day: Day) -> None:
    machine = day.any_machine()
    boots = machine.boots
    machine.cut_power()

    day.wait_for_notification("NodeLost")
    day.run("helixflow status")
    machine.wait_for_boot(boots + 1)


def helixflow_is_upgraded(day: Day) -> None:
    for machine in day.team.machines:
        # The next release does not exist yet. `install` replaces each process whose binary differs from its own.
        next_release = machine.file("/var/lib/root/helixflow")
        shutil.copy(day.team.binary, next_release)
        with next_release.open("ab") as binary:
            binary.write(b"the next release")

        output = day.team.ssh(machine, "./helixflow install")
        if output.count("is upgraded, and has rejoined") != 2:
            raise AssertionError(f"{machine.name} has not replaced both processes: {output}")


def new_image(day: Day) -> None:
    day.run(f"helixflow model rollout {MODEL} --image {NEW_IMAGE}")


def bad_image(day: Day) -> None:
    day.run(f"helixflow model rollout {MODEL} --image {BAD_IMAGE}", exit_code=1)
    day.wait_for_notification("RolledBack")

    day.team.wait_until_whole()
    day.run("helixflow apply -f models.yaml")


def next_model(day: Day) -> None:
    day.run(f"helixflow model rollout {NEXT_MODEL} --name {MODEL}")


def replica_writes_garbage(day: Day) -> None:
    machine = day.any_machine()
    starts = machine.engine_starts()
    (machine.notes / "garbage").touch()

    wait_until("the engine starts again", lambda: machine.engine_starts() > starts, PATIENCE_SECONDS)
    day.team.wait_until_whole()
    day.run(f"helixflow events {MODEL} --since 2m")


def request_crashes_engines(day: Day) -> None:
    agent = day.team.new_agent(CRASHING_AGENT, day.team.keys["ann"])
    task, text = agent.new_task(day.team.engines.workload.first_bytes)
    agent.take_turn([{"role": "user", "content": f"{script.POISON}\n{text}"}], task)

    request = next(request for request in day.team.requests if request.person == CRASHING_AGENT)
    if not request.errors or "REQUEST_CRASHES_ENGINE" not in request.errors[-1]:
        raise AssertionError(f"the person is not told why the request fails: {request.errors}")

    day.wait_for_notification("EngineCrashed")
    day.run("helixflow model blocks")


def harmless_xid(day: Day) -> None:
    day.any_machine().report_xid(gpu=2, xid=HARMLESS_XID)

    wait_until("the status has the Xid", lambda: f"Xid {HARMLESS_XID}" in json.dumps(day.team.read("status")))
    day.run("helixflow status")


def gpu_fails(day: Day) -> None:
    machine = day.any_machine()
    boots = machine.boots
    machine.report_xid(gpu=4, xid=FALLEN_OFF_THE_BUS_XID)
    day.wait_for_notification("GpuFailed")

    day.run(f"helixflow node drain --force {machine.node}")
    day.run(f"ssh {machine.name} systemctl reboot")
    day.run(f"while ssh -o ConnectTimeout=5 {machine.name} true; do sleep 1; done")
    day.run(f"helixflow node uncordon --wait {machine.node}")
    machine.wait_for_boot(boots + 1)


def rush_hour(day: Day) -> None:
    crowd = [day.team.new_agent(f"rush-{number}", day.team.keys["ann"]) for number in range(RUSH_AGENTS)]
    for agent in crowd:
        agent.thread.start()

    time.sleep(RUSH_SECONDS)
    day.run(f"helixflow model capacity {MODEL}")

    for agent in crowd:
        agent.is_dismissed.set()
    for agent in crowd:
        agent.thread.join()


def leaver_is_served(day: Day) -> bool:
    agent = day.team.new_agent(LEAVER, day.team.keys[LEAVER])
    task, text = agent.new_task(day.team.engines.workload.turn_bytes)
    return agent.take_turn([{"role": "user", "content": text}], task) is not None


def revoke_leaver(day: Day) -> None:
    day.run(f"helixflow console revoke {LEAVER}@example.com")
    day.team.has_leaver_left = True


def person_leaves(day: Day) -> None:
    if not leaver_is_served(day):
        raise AssertionError("the leaver's key has never worked")

    revoke_leaver(day)
    if leaver_is_served(day):
        raise AssertionError("the leaver's key still works")


def backup_is_restored(day: Day) -> None:
    team = day.team
    for machine in team.machines:
        team.kill(machine, "coordinator")
        team.inflict(machine, "systemctl stop helixflow-coordinator")
        team.inflict(machine, "rm -r /var/lib/helixflow/coordinator /etc/helixflow/coordinator.toml")

    team.chat.forget_problems()

    first, *others = team.machines
    shutil.copy(team.shell.home / "yesterday.backup", first.file("/var/lib/root"))
    team.ssh(first, f"helixflow cluster restore yesterday.backup --advertise {first.name}")
    team.configure_coordinator(first)
    team.ssh(first, "systemctl start helixflow-coordinator")

    # The backup lacks yesterday's changes.
    day.run("helixflow apply -f models.yaml")
    if team.has_leaver_left and LEAVER in day.run("helixflow console list"):
        revoke_leaver(day)

    for machine in others:
        team.add_coordinator(machine)
    day.run("helixflow status")


@dataclass(frozen=True)
class Event:
    # The heading of the event's runbook.
    title: str
    happen: Callable[[Day], None]
    needs_stand_ins: bool = False
    spoils_answers: bool = False
    # A problem that judges the last quarter of an hour. Days are shorter here, so it can come on one of the next.
    late_problem: str | None = None


EVENTS = (
    Event("The switch reboots", switch_reboots),
    Event("One link breaks", link_breaks),
    Event("A node is killed", node_is_killed),
    Event("The leader is killed", leader_is_killed),
    Event("A machine reboots", machine_reboots),
    Event("Upgrade HelixFlow", helixflow_is_upgraded),
    Event("Move to a new image", new_image, needs_stand_ins=True),
    Event("A new image is bad", bad_image, needs_stand_ins=True),
    Event("Move to a new model", next_model),
    Event("A replica writes garbage", replica_writes_garbage, needs_stand_ins=True, spoils_answers=True),
    Event("A request crashes engines", request_crashes_engines, needs_stand_ins=True),
    Event("A GPU reports a harmless Xid", harmless_xid, needs_stand_ins=True),
    Event("A GPU fails", gpu_fails, needs_stand_ins=True),
    Event("The rush hour", rush_hour, needs_stand_ins=True, late_problem="ModelNearCapacity"),
    Event("A person leaves", person_leaves),
    Event("Restore a backup", backup_is_restored),
)
