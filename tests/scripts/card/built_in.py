"""The steps for the built-in engine: its tokens on the GPU and on the CPU, and its speed."""

import json
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from card.client import Endpoint, Json, Stream, ask_together, duration, question, random_words
from card.daemons import Daemon, free_port, wait_for
from card.machine import Workload
from card.report import Result
from card.trial import Trial

START_SECONDS = 120
CONTEXT = 4096
ANSWER_TOKENS = 48
QUESTIONS = [
    "Explain how a rainbow forms.",
    "Write a Python function that sorts a list.",
    "Summarize this: " + "The sea is wide, and the boat is small. " * 40,
]


@contextmanager
def server(trial: Trial, name: str, command: list[str]) -> Iterator[Endpoint]:
    """Runs a server with the GPU to itself."""
    trial.stop_cluster()

    port = free_port()
    daemon = Daemon([*command, "--port", str(port)], trial.folder / f"{name}.log", trial.cluster.variables)

    def answering_endpoint() -> Endpoint | None:
        daemon.ensure_running()

        model = first_model(port)
        if model and not Stream(Endpoint(port, model), completion(1, 1)).run().error:
            return Endpoint(port, model)

        return None

    try:
        yield wait_for(f"an answer of {name}", answering_endpoint, START_SECONDS)
    finally:
        daemon.stop()


def first_model(port: int) -> str | None:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    try:
        with direct.open(f"http://127.0.0.1:{port}/v1/models", timeout=START_SECONDS) as response:
            return next((str(model["id"]) for model in json.load(response)["data"]), None)
    except OSError:
        return None


def local_cluster(trial: Trial, name: str, model: Path, processor: str) -> list[str]:
    options = f"--coordinators 1 --nodes 1 --read-only-gpus --no-example --no-speculation --context {CONTEXT}"
    places = ["--data-dir", str(trial.folder / name), "--model", str(model)]

    return [str(trial.inputs.binary), "up", *options.split(), "--processor", processor, *places]


def completion(prompt_tokens: int, answer_tokens: int) -> Json:
    return {"prompt": random_words(prompt_tokens), "max_tokens": answer_tokens, "ignore_eos": True, "temperature": 0}


def answers(trial: Trial, processor: str) -> list[str]:
    name = f"tokens-{processor}"
    bodies = [
        question(text, ANSWER_TOKENS) | {"temperature": temperature, "seed": 7}
        for temperature in (0, 0.9)
        for text in QUESTIONS
    ]

    with server(trial, name, local_cluster(trial, name, trial.model_folder(1), processor)) as endpoint:
        return [stream.text for stream in ask_together(endpoint, bodies)]


def same_tokens(trial: Trial) -> None:
    check = "the GPU gives the CPU's tokens"

    on_cpu = answers(trial, "cpu")
    if not trial.report.has_gpu:
        trial.report.add(check, Result.SKIPPED, f"needs a GPU; the CPU's first answer is {on_cpu[0][:60]!r}")
        return

    pairs = zip(on_cpu, answers(trial, "gpu"), strict=True)
    different = [pair for pair in pairs if pair[0] != pair[1]]

    detail = f"{len(on_cpu) - len(different)} of {len(on_cpu)} answers are equal, greedy and sampled"
    trial.report.check(check, all(on_cpu) and not different, f"{detail}: {different[0]}" if different else detail)


def tokens_per_second(endpoint: Endpoint, workload: Workload) -> float:
    bodies = [completion(workload.prompt_tokens, workload.answer_tokens) for _ in range(workload.streams)]
    streams = ask_together(endpoint, bodies)

    is_prefill = workload.answer_tokens == 1
    return sum(stream.prompt_tokens if is_prefill else stream.answer_tokens for stream in streams) / duration(streams)


def measure(trial: Trial, name: str, command: list[str]) -> dict[Workload, float]:
    """Each workload runs twice, and the first run is its warm-up."""
    speeds = {}

    with server(trial, name, command) as endpoint:
        for workload in trial.sizes.built_in:
            tokens_per_second(endpoint, workload)
            speeds[workload] = tokens_per_second(endpoint, workload)

    return speeds


def llama_server(trial: Trial, program: Path, model: Path) -> list[str]:
    streams = max(workload.streams for workload in trial.sizes.built_in)
    options = f"--host 127.0.0.1 --n-gpu-layers 999 --parallel {streams} --kv-unified --ctx-size {4 * CONTEXT}"

    return [str(program), "--model", str(model), *options.split()]


def speed(trial: Trial) -> None:
    model = trial.inputs.gguf or trial.model_folder(max(1, trial.sizes.width // 2))
    processor = "gpu" if trial.report.has_gpu else "cpu"

    ours = measure(trial, "speed", local_cluster(trial, "speed", model, processor))
    for workload, rate in ours.items():
        trial.report.figure(f"tokens a second, {workload.name}", f"{rate:,.0f} with {model.name}")

    if not trial.inputs.llama_server:
        trial.report.add("beside llama.cpp", Result.SKIPPED, "needs --gguf and --llama-server")
        return

    theirs = measure(trial, "llama-server", llama_server(trial, trial.inputs.llama_server, model))
    for workload, rate in theirs.items():
        detail = f"{ours[workload] / rate:.2f} times its {rate:,.0f} tokens a second"
        trial.report.figure(f"beside llama.cpp, {workload.name}", detail)
