"""Takes one cluster through a month's events, and compares their costs with what docs/operate/runbooks.md promises.

Three machines each have a coordinator and a node that one replica fills. They are behind the manual's load balancer,
and coding agents use them all the time. `make verify-month` runs this inside container_host.sh, which ends all of it.
"""

import argparse
import random
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

from month import engines, office
from month.agents import Outcome, Request
from month.events import EVENTS, Day, Event
from month.machine import Machine
from month.promises import RUNBOOKS, Costs, broken_promises, read_promises
from month.team import NOTIFICATION_DELAY_SECONDS, Team
from processes import wait_until

MACHINES = 3
PICTURED_AGENTS = 20
# These problems outlast their cause by design: one for an hour, and the other for a quarter of an hour.
LASTING_PROBLEMS = {"EngineCrashed", "ModelNearCapacity"}
LATE_PROBLEM_SECONDS = 15 * 60
# A problem that keeps returning is resolved only after 15 delays.
RESOLUTION_SECONDS = 20 * NOTIFICATION_DELAY_SECONDS
HEADER = f"{'':7}{'event':30}{'starts':>7}{'requests':>9}{'retried':>8}{'failed':>7}{'wrong':>6}{'wait':>8}  notified"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make verify-month ARGS=", description=__doc__)
    parser.add_argument("--binary", type=Path, required=True)
    parser.add_argument("--nvml-stub", type=Path, required=True)
    parser.add_argument("--haproxy", type=Path, required=True)
    parser.add_argument("--folder", type=Path, required=True, help="an empty folder for the disks and the transcript")
    parser.add_argument("--seed", type=int, default=1, help="chooses the order of the events, and their machines")
    parser.add_argument("--vllm", type=Path, nargs=3, metavar=("PYTHON", "MODEL", "NEXT_MODEL"), help="use real vLLM")
    parser.add_argument(
        "--picture", type=Path, metavar="PYTHON", help="only take a picture of the console, with this Playwright"
    )

    names = [event.happen.__name__ for event in EVENTS]
    parser.add_argument("--only", nargs="+", choices=names, metavar="EVENT", help=f"in this order: {', '.join(names)}")
    return parser.parse_args()


def choose_events(arguments: argparse.Namespace, generator: random.Random) -> list[Event]:
    if arguments.only:
        by_name = {event.happen.__name__: event for event in EVENTS}
        return [by_name[name] for name in arguments.only]

    events = [event for event in EVENTS if not (arguments.vllm and event.needs_stand_ins)]
    generator.shuffle(events)
    return events


def set_up(arguments: argparse.Namespace) -> Team:
    folder = arguments.folder
    office.set_up_network(MACHINES)
    chosen = engines.real_vllm(*arguments.vllm) if arguments.vllm else engines.stand_ins(folder)

    python = arguments.vllm[0] if arguments.vllm else Path("/usr/bin/python3")
    machines = [Machine(number, folder, chosen.gpus, arguments.nvml_stub, python) for number in range(1, MACHINES + 1)]
    for machine in machines:
        machine.switch_on()
    for machine in machines:
        machine.wait_for_boot(1)

    transcript = office.Transcript(folder / "transcript.txt")
    shell = office.Shell(arguments.binary, folder, transcript)
    office.start_load_balancer(arguments.haproxy, folder)

    team = Team(machines, chosen, arguments.binary, shell, office.Chat(transcript))
    team.set_up()
    team.start_work()
    team.shell.run("helixflow cluster backup today.backup")
    team.wait_for_answers()
    return team


def begin_day(team: Team) -> None:
    """Saves the deployments, as version control would, and takes the daily backup."""
    team.shell.run("helixflow export > models.yaml")
    team.shell.run("mv today.backup yesterday.backup && helixflow cluster backup today.backup")


def end_day(team: Team) -> None:
    """Waits until the cluster has recovered, and until a problem that is left would have been notified."""
    team.wait_until_whole()
    quiet_until = time.monotonic() + 2 * NOTIFICATION_DELAY_SECONDS

    team.wait_for_answers()
    time.sleep(max(0, quiet_until - time.monotonic()))


def engine_starts(team: Team) -> int:
    return sum(machine.engine_starts() for machine in team.machines)


def costs_of(day: Day, requests: list[Request], starts: int) -> Costs:
    outcomes = Counter(request.outcome for request in requests)
    answered = [request for request in requests if request.outcome == Outcome.ANSWERED]

    return Costs(
        engine_starts=starts,
        requests=len(requests),
        retried=sum(bool(request.errors) for request in answered),
        failed=outcomes[Outcome.FAILED],
        wrong=outcomes[Outcome.WRONG],
        longest_wait=max(request.longest_wait for request in requests),
        notified=frozenset(day.notified_problems()),
        critical=frozenset(day.critical_problems()),
        commands=tuple(day.team.shell.history),
    )


def note_errors(team: Team, requests: list[Request]) -> None:
    errors = Counter(f"{request.outcome.name} after {error}" for request in requests for error in request.errors)
    for error, count in errors.most_common():
        team.shell.transcript.add(f"{count} × {error}")


def print_row(title: str, costs: Costs, broken: list[str]) -> None:
    verdict = "MISSED" if broken else "ok"
    counts = f"{costs.engine_starts:7}{costs.requests:9}{costs.retried:8}{costs.failed:7}{costs.wrong:6}"
    print(f"{verdict:7}{title:30}{counts}{costs.longest_wait:6.1f} s  {', '.join(sorted(costs.notified))}")

    for promise in broken:
        print(f"{'':9}{promise}")


def live_through(team: Team, events: list[Event], generator: random.Random) -> int:
    """Prints a row for each event, and returns the number of broken promises."""
    promises = read_promises(RUNBOOKS.read_text(encoding="utf-8"))
    misses = 0
    print(HEADER)

    # Each day's counts begin where those of the day before end, so nothing falls between two days.
    counted_starts = MACHINES
    counted_requests = 0
    counted_notifications = 0
    late_problem_deadlines: dict[str, float] = {}

    for event in events:
        team.shell.transcript.add(f"## {event.title}")
        day = Day(team, generator, counted_notifications)
        late_problems = {name for name, deadline in late_problem_deadlines.items() if time.monotonic() < deadline}

        begin_day(team)
        team.shell.history.clear()
        open_before = team.chat.open_problems()
        event.happen(day)

        # A problem that keeps returning stays open in the chat, and is not announced again.
        still_open = open_before & team.chat.open_problems()
        end_day(team)

        requests = team.requests[counted_requests:]
        costs = costs_of(day, requests, engine_starts(team) - counted_starts)
        counted_starts += costs.engine_starts
        counted_requests += costs.requests
        counted_notifications = len(team.chat.notifications)

        if event.late_problem:
            late_problem_deadlines[event.late_problem] = time.monotonic() + LATE_PROBLEM_SECONDS

        promise = promises[event.title].after_earlier_events(still_open, late_problems)
        broken = broken_promises(promise, costs, event.spoils_answers)
        misses += len(broken)
        note_errors(team, requests)
        print_row(event.title, costs, broken)

    return misses


def take_picture(team: Team, python: Path, file: Path) -> None:
    for number in range(PICTURED_AGENTS):
        team.new_agent(f"visitor-{number}", team.keys["ann"]).thread.start()

    link = team.shell.run("helixflow console --name ann@example.com").strip()
    subprocess.run([python, "-B", "-m", "month.picture", link, file], check=True)


def main() -> None:
    arguments = parse_arguments()
    generator = random.Random(arguments.seed)
    events = choose_events(arguments, generator)
    began = time.monotonic()
    print(f"Seed {arguments.seed}. The transcript and the machines' logs are in {arguments.folder}.")

    team = set_up(arguments)
    if arguments.picture:
        take_picture(team, arguments.picture, arguments.folder / "console.png")
        return

    misses = live_through(team, events, generator)

    wait_until(
        "the chat knows that each problem has ended",
        lambda: team.chat.open_problems() <= LASTING_PROBLEMS,
        RESOLUTION_SECONDS,
    )
    print(f"The month has taken {(time.monotonic() - began) / 60:.1f} minutes.")

    if misses:
        sys.exit(f"{misses} promises are broken")


if __name__ == "__main__":
    main()
