"""The steps of the tutorial: the model is made, checked, added and tested."""

import json

from card import model
from card.cluster import MODEL, TENANT
from card.machine import GIB
from card.report import Result
from card.trial import Trial, Variant

# `model test` sets the same lower bound. An estimate that is far too low wastes GPUs.
MAX_ESTIMATE_ERROR = 0.15
RESULTS = {"passed": Result.PASSED, "failed": Result.FAILED, "skipped": Result.SKIPPED}


def make_model(trial: Trial) -> None:
    weights = model.weight_bytes(trial.model) / GIB
    per_token = model.kv_bytes_per_token(trial.model) / 1000

    detail = f"{weights:.1f} GiB of weights, and {per_token:.0f} kB of KV cache for each token"
    trial.report.add(f"Granite 4.0 350M at a width of {trial.sizes.width}", Result.MEASURED, detail)


def check_machine(trial: Trial) -> None:
    trial.start_cluster()

    done = trial.cluster.attempt("check", trial.cluster.config("node"), "--model", trial.model)
    lines = [" ".join(line.split()) for line in (done.stdout + done.stderr).splitlines()]
    trial.report.check("helixflow check", done.returncode == 0, "; ".join(lines))


def add_model(trial: Trial) -> None:
    trial.start_cluster()
    estimates = trial.apply(Variant.DEFAULT, "--dry-run")["estimates"]

    if start := trial.serve(Variant.DEFAULT):
        trial.report.add("the model answers", Result.PASSED, f"{start.seconds:.0f} s after `model add`")

    estimated = estimates[0]["kv_tokens"]
    measured = trial.cluster.cache_tokens()
    error = estimated / measured - 1

    detail = f"{estimated:,} tokens estimated, and {measured:,} measured ({error:+.1%})"
    trial.report.check_on_gpu("the dry run's KV cache", abs(error) <= MAX_ESTIMATE_ERROR, detail)


def run_model_test(trial: Trial) -> None:
    trial.serve(Variant.DEFAULT)

    context = ["--context", str(trial.sizes.tested_context)] if trial.sizes.tested_context else []
    done = trial.cluster.attempt("model", "test", MODEL, "--tenant", TENANT, "--json", *context)
    if not done.stdout:
        trial.report.check("helixflow model test", False, done.stderr)
        return

    for row in json.loads(done.stdout)["checks"]:
        add = trial.report.add_on_gpu if row["check"] == "KV capacity" else trial.report.add
        add(row["check"], RESULTS[row["result"]], row["detail"])
