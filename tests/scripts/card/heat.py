"""The steps that judge the node's heat control by its own recording of the GPU."""

import json
import statistics
import time
from dataclasses import dataclass

from card.client import Json, Stream, question, random_words, start_thread
from card.daemons import wait_for
from card.report import Result, TrialError
from card.trial import Trial, Variant

READINGS = "readings.jsonl"
PREFILL_STREAMS = 4
MAX_CLOCK_LOSS = 0.02
# A budget that no GPU can keep.
LOW_BUDGET = "1W"
REACTION_SECONDS = 30


@dataclass(frozen=True)
class Reading:
    """One step of a recording. A value is `None` if its sensor has given none."""

    # Seconds since 1970.
    time: float
    celsius: float | None
    margin_celsius: float | None
    watts: float | None
    clock_mhz: float | None
    withheld_mhz: int | None
    # The node's conclusions that would cost the GPU requests or its replica.
    alarms: list[str]


def parse_recording(text: str) -> list[Reading]:
    """The first line describes the GPU."""
    return [parse_step(json.loads(line)) for line in text.splitlines()[1:]]


def parse_step(step: Json) -> Reading:
    attempt = step["input"]
    assessment = step["assessment"]

    def sensor(name: str, divisor: int) -> float | None:
        value = (attempt["reading"] or {}).get(name)
        return value["live"] / divisor if isinstance(value, dict) and "live" in value else None

    alarms = []
    if assessment["band"] in ("hot", "critical"):
        alarms.append(assessment["band"])
    if assessment["scheduling"] != "full":
        alarms.append(assessment["scheduling"])
    if finding := assessment.get("finding"):
        alarms.append(finding["cause"]["kind"])

    return Reading(
        time=attempt["started"] / 1000 + attempt["now"]["secs"] + attempt["now"]["nanos"] / 1e9,
        celsius=sensor("core", 1000),
        margin_celsius=sensor("margin", 1000),
        watts=sensor("power", 1000),
        clock_mhz=sensor("core_clock", 1),
        withheld_mhz=assessment.get("withheld_clock"),
        alarms=alarms,
    )


def clock_loss(readings: list[Reading]) -> float:
    """Returns the share of the measured clock that the withheld limits would have taken."""
    measured = 0.0
    permitted = 0.0

    for reading in readings:
        if reading.clock_mhz:
            measured += reading.clock_mhz
            permitted += min(reading.clock_mhz, reading.withheld_mhz or reading.clock_mhz)

    if not measured:
        raise TrialError("the recording has no clock of the GPU")

    return 1 - permitted / measured


def value_range(values: list[float | None], unit: str) -> str:
    known = [value for value in values if value is not None]
    if not known:
        return "not reported"

    return f"{min(known):.0f} to {max(known):.0f} {unit}, median {statistics.median(known):.0f}"


def describe(readings: list[Reading]) -> str:
    ranges = {
        "die": value_range([reading.celsius for reading in readings], "°C"),
        "margin": value_range([reading.margin_celsius for reading in readings], "°C"),
        "power": value_range([reading.watts for reading in readings], "W"),
        "clock": value_range([reading.clock_mhz for reading in readings], "MHz"),
    }
    return "; ".join(f"{name} {text}" for name, text in ranges.items())


def send_only_prompts(trial: Trial) -> list[Stream]:
    deadline = time.monotonic() + trial.sizes.prefill_seconds
    streams = []

    def send() -> None:
        while time.monotonic() < deadline:
            stream = Stream(trial.api, question(random_words(trial.sizes.long_prompt_tokens), 1))
            streams.append(stream)

            if stream.run().error:
                return

    for thread in [start_thread(send) for _ in range(PREFILL_STREAMS)]:
        thread.join()

    return [stream.ensure_answered() for stream in streams]


def prefill(trial: Trial) -> None:
    """Prefill is the hottest work that an engine does."""
    trial.serve(Variant.DEFAULT)

    begin = time.time()
    with trial.under_load():
        streams = send_only_prompts(trial)
    end = time.time()

    with trial.support_bundle() as bundle:
        recording = bundle.read(f"helixflow-support/readings/node-1/{trial.cluster.gpu()['id']}.jsonl")
    trial.report.files[READINGS] = recording

    everything = parse_recording(recording.decode())
    readings = [reading for reading in everything if begin <= reading.time <= end]

    tokens = sum(stream.prompt_tokens for stream in streams)
    trial.report.figure("prefill", f"{tokens / (end - begin):,.0f} tokens a second for {end - begin:.0f} s")
    trial.report.figure("the GPU meanwhile", describe(readings))

    # The engine's start counts too, since a driver blocks while an engine allocates its memory.
    alarms = {alarm for reading in everything for alarm in reading.alarms}
    alarms |= {event["reason"] for event in trial.cluster.json("events", "--warnings")}
    detail = ", ".join(sorted(alarms)) or f"none in {len(everything)} readings"
    trial.report.check_on_gpu("no alarm", not alarms, detail)

    loss = clock_loss(readings)
    detail = f"{loss:.1%} in {len(readings)} readings, of at most {MAX_CLOCK_LOSS:.0%}"
    trial.report.check_on_gpu("the clock that the governor would take", loss <= MAX_CLOCK_LOSS, detail)


def power_budget(trial: Trial) -> None:
    """A read-only node records the limit that a budget needs, and does not set it."""
    trial.serve_any()
    cluster = trial.cluster
    region = cluster.node()["region"]

    def gpu_at_work() -> Json | None:
        # An idle GPU has a low clock anyway, so read it just after an answer.
        Stream(trial.api, question(random_words(100), 8)).run().ensure_answered()

        gpu = cluster.gpu()
        is_withheld = gpu["withheld_clock_mhz"] and gpu["core_clock_mhz"] > gpu["withheld_clock_mhz"]
        return gpu if is_withheld else None

    cluster.run("power", "set", region, LOW_BUDGET)
    try:
        gpu = wait_for("a clock above its withheld limit", gpu_at_work, REACTION_SECONDS)
    finally:
        cluster.run("power", "remove", region)

    detail = f"the GPU runs at {gpu['core_clock_mhz']} MHz, and would be limited to {gpu['withheld_clock_mhz']}"
    trial.report.add("a budget's limit is only recorded", Result.PASSED, detail)
