"""The steps that kill, replace, suspend and stop the engine or its node."""

import itertools
import os
import signal
import time

from card.client import Json, Stream, ask, question, story
from card.cluster import MODEL
from card.daemons import wait_for
from card.machine import GIB
from card.trial import SHARED_MEMORY, Trial, Variant

REACTION_SECONDS = 60


def start_long_answer(trial: Trial) -> Stream:
    stream = Stream(trial.api, story(0, trial.sizes.long_answer_tokens)).start()
    wait_for("a first token", lambda: bool(stream.arrivals or stream.ended), REACTION_SECONDS)

    return stream.ensure_answered()


def check_whole_answer(trial: Trial, check: str, stream: Stream) -> None:
    stream.wait()
    longest_gap = max((after - before for before, after in itertools.pairwise(stream.arrivals)), default=0)

    is_whole = not stream.error and stream.answer_tokens == trial.sizes.long_answer_tokens
    detail = stream.error or f"{stream.answer_tokens} tokens, with a gap of {longest_gap:.1f} s at most"
    trial.report.check(check, is_whole, detail)


def check_freed_memory(trial: Trial, check: str, before: int, after: int) -> None:
    detail = f"{after / GIB:.1f} GiB in use, after {before / GIB:.1f} GiB"
    trial.report.check_on_gpu(check, trial.is_free(after) and not trial.is_free(before), detail)


def check_right_answer(trial: Trial, check: str, detail: str) -> None:
    answer = ask(trial.api, question("What is the capital of France?", 16))
    trial.report.check(check, "Paris" in answer.text, f"{detail}: {answer.text!r}")


def kill_node(trial: Trial) -> None:
    trial.serve_any()
    cluster = trial.cluster
    before = cluster.engine().pid

    stream = start_long_answer(trial)
    cluster.daemons["node"].kill()
    cluster.start_daemon("node")

    check_whole_answer(trial, "the running answer continues", stream)
    trial.wait_for_model()

    after = cluster.engine().pid
    trial.report.check("the node adopts its engine", before == after, f"process {before} before, and {after} after")


def roll_out(trial: Trial) -> None:
    """The only replica fills the GPU, so it has to stop before its successor can start."""
    trial.serve_any()
    before = trial.gpu.used_memory()

    stream = start_long_answer(trial)
    start = trial.serve(Variant.HOST_TIER)
    assert start, "no earlier step has this variant"

    check_whole_answer(trial, "the running answer ends first", stream)
    check_freed_memory(trial, "the old engine frees its memory", before, start.least_memory)
    check_right_answer(trial, "the new version answers", f"after {start.seconds:.0f} s")


def is_asleep(node: Json) -> bool:
    """A node lists a sleeper at once, and gives its GPU memory only when it has fallen asleep."""
    return any(sleeper["gpu_memory"] for sleeper in node["sleepers"])


def sleep(trial: Trial) -> None:
    trial.serve(Variant.SMALL_CACHE)
    cluster = trial.cluster
    engine_before = cluster.engine().pid
    memory_before = trial.gpu.used_memory()

    began = time.monotonic()
    cluster.run("model", "scale", MODEL, "0")

    try:
        wait_for("a sleeper", lambda: is_asleep(cluster.node()), 2 * REACTION_SECONDS)
        trial.report.figure("the engine falls asleep", f"in {time.monotonic() - began:.0f} s")
        check_freed_memory(trial, "the sleeper frees its memory", memory_before, trial.gpu.used_memory())
    finally:
        cluster.run("model", "scale", MODEL, "1")

    start = trial.wait_for_model()
    check_right_answer(trial, "the model answers again", f"after {start.seconds:.0f} s")

    engine_after = cluster.engine().pid
    detail = f"process {engine_before} before, and {engine_after} after"
    trial.report.check("the engine is woken, not started", engine_before == engine_after, detail)


def kill_engine(trial: Trial) -> None:
    """Only vLLM's API server is killed. Its workers have the GPU's memory, and the node has to end them."""
    trial.serve_any()
    cluster = trial.cluster
    before = trial.gpu.used_memory()

    stream = start_long_answer(trial)
    os.kill(cluster.engine().pid, signal.SIGKILL)
    killed = time.monotonic()

    wait_for("the node to notice", lambda: cluster.replica()["phase"] != "ready", REACTION_SECONDS)
    start = trial.wait_for_model(tolerated_failures=1)

    check_freed_memory(trial, "the dead engine's memory is freed", before, start.least_memory)
    check_right_answer(trial, "a new engine answers", f"after {time.monotonic() - killed:.0f} s")

    # Without a second replica the answer may fail, but it must neither hang nor pass for a whole one.
    stream.wait()
    is_told = (stream.error or "").startswith("{") or stream.answer_tokens == trial.sizes.long_answer_tokens
    detail = f"after {stream.ended - killed:.1f} s: {stream.error or 'it is complete'}"
    trial.report.check("the running answer ends", is_told, detail)


def stop(trial: Trial) -> None:
    trial.serve_any()
    before = trial.gpu.used_memory()

    trial.stop_cluster()
    check_freed_memory(trial, "a stopped node frees the GPU", before, trial.gpu.used_memory())

    # The few bytes of a killed engine's semaphores do no harm, but a host tier would.
    left = [file for file in SHARED_MEMORY.iterdir() if file not in trial.first_shared_memory]
    size = sum(file.stat().st_blocks * 512 for file in left if file.stat().st_uid == os.geteuid())
    trial.report.check("it frees the shared memory", size < GIB // 10, f"{size:,} bytes are left in {SHARED_MEMORY}")
