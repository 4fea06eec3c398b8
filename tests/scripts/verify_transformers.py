"""Compares a local cluster with transformers and sentence-transformers on the same Hugging Face repositories.

    python verify_transformers.py HELIXFLOW

The references are computed first, so the cluster finds the files in the Hugging Face cache. Tokens are compared through
gRPC, which returns their ids; embeddings and scores through HTTP. The packages are in transformers_requirements.txt.
"""

import argparse
import hashlib
import json
import struct
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import numpy as np
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

import transformers_reference as reference
from processes import PATIENCE_SECONDS, running, wait_until
from verification import Report, stop, verify

LANGUAGE_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
OTHER_FAMILIES = (
    "ibm-granite/granite-4.0-350m",
    "ibm-granite/granite-3.1-1b-a400m-instruct",
    "HuggingFaceTB/SmolLM3-3B",
)
EMBEDDING_MODELS = (
    "sentence-transformers/all-MiniLM-L6-v2",
    "intfloat/e5-small-v2",
    "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2",
)
RERANKER = "cross-encoder/ms-marco-MiniLM-L6-v2"
CONTEXT = "1024"

MIN_POSITIONS = 1000
MIN_AGREEMENT = 0.99
MIN_COSINE = 0.999
SHOWN_DIFFERENCES = 3

SERVICE = "helixflow.v1.InferenceService"
ONE_TOKEN = {"max_tokens": 1, "temperature": 0, "repetition_penalty": 1, "ignore_eos": True}


class Cluster:
    """A local cluster with one node, which is stopped when `lifetime` ends."""

    def __init__(self, binary: Path, folder: Path, lifetime: ExitStack, *model: str) -> None:
        self.binary, self.data = binary, folder / "cluster"
        options = ["--coordinators", "1", "--nodes", "1", "--no-example", "--model", *model]
        self.up = lifetime.enter_context(running([binary, "up", "--data-dir", self.data, *options], folder / "up.log"))
        lifetime.callback(stop, self.up)
        wait_until("the first model is ready", self.is_ready)
        processes = json.loads((self.data / "cluster.json").read_text(encoding="utf-8"))["processes"]
        coordinator = next(process for process in processes if process["role"] == "coordinator")
        self.api = coordinator["api"]
        self.channel = lifetime.enter_context(
            grpc.insecure_channel(coordinator["grpc"], [("grpc.enable_http_proxy", 0)])
        )
        self.methods = DescriptorPool(ProtoReflectionDescriptorDatabase(self.channel)).FindServiceByName(SERVICE)

    def run(self, *arguments: str) -> str:
        command = [str(self.binary), *arguments, "--data-dir", str(self.data)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False)
        if done.returncode != 0:
            raise OSError(done.stderr.strip())
        return done.stdout

    def is_ready(self) -> bool:
        if self.up.poll() is not None:
            raise AssertionError(f"`helixflow up` has exited with code {self.up.returncode}: see up.log")
        status = json.loads(self.run("status", "--json"))
        models = {model["id"] for model in status["models"]}
        replicas = [replica for node in status["nodes"] for replica in node["replicas"]]
        return bool(models) and models <= {replica["model"] for replica in replicas if replica["phase"] == "ready"}

    @contextmanager
    def serving(self, model: str, *arguments: str) -> Iterator[None]:
        """Serves a model during a `with` block; `arguments` are those of `model add`."""
        self.run("model", "add", *arguments)
        try:
            # The coordinator's own state could still lack the model.
            self.run("status", "--confirmed")
            wait_until(f"{model} is ready", self.is_ready)
            yield
        finally:
            self.run("model", "remove", model)

    def call(self, name: str, **fields: Any) -> list[Any]:
        """Returns all messages with which a gRPC method answers."""
        method = self.methods.methods_by_name[name]
        request, response = GetMessageClass(method.input_type), GetMessageClass(method.output_type)
        call = self.channel.unary_stream(f"/{SERVICE}/{name}", request.SerializeToString, response.FromString)
        return list(call(request(**fields), timeout=PATIENCE_SECONDS))

    def post(self, path: str, **body: Any) -> Any:
        headers = {"content-type": "application/json"}
        request = urllib.request.Request(f"http://{self.api}{path}", json.dumps(body).encode(), headers)
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with direct.open(request, timeout=PATIENCE_SECONDS) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            raise OSError(f"{path} answers {error.code}: {error.read().decode()}") from error


def expect_equal(report: Report, check: str, cases: list[tuple[object, object, object]]) -> None:
    """Reports on cases that consist of an input, HelixFlow's result and that of the reference."""
    differences = [(given, actual, expected) for given, actual, expected in cases if actual != expected]
    report.add(check, f"{len(cases) - len(differences)} of {len(cases)}", not differences)
    for given, actual, expected in differences[:SHOWN_DIFFERENCES]:
        report.add(f"  {given!a:.66}", f"{actual!s:.100} instead of {expected!s:.100}")


def compare_tokens(cluster: Cluster, report: Report, model: str, expected: reference.LanguageReference) -> None:
    def tokenize(text: str) -> list[int]:
        return list(cluster.call("Tokenize", model=model, text=text, parse_special=True)[0].ids)

    def rendered(messages: list[dict[str, str]]) -> str:
        return str(cluster.call("Chat", model=model, messages=messages, sampling=ONE_TOKEN)[0].start.prompt_hash.hex())

    def digest(ids: list[int]) -> str:
        return hashlib.sha256(struct.pack(f"<{len(ids)}I", *ids)).hexdigest()

    actual = [tokenize(text) for text in reference.AWKWARD_TEXTS]
    texts = zip(reference.AWKWARD_TEXTS, actual, expected.texts, strict=True)
    expect_equal(report, "  texts with identical token ids", list(texts))
    same = sum(ours == theirs for ours, theirs in zip(actual, expected.texts_by_auto_tokenizer, strict=True))
    report.add("  the same with AutoTokenizer, which replaces the pre-tokenizer", f"{same} of {len(actual)}")
    chats = zip(reference.CONVERSATIONS, expected.conversations, strict=True)
    expect_equal(
        report, "  chats with identical token ids", [(chat, rendered(chat), digest(ids)) for chat, ids in chats]
    )


def agreement(cluster: Cluster, model: str, predictions: list[tuple[list[int], int]]) -> tuple[str, bool]:
    """Returns how often both predict the same token after the same prompt, and whether that meets the bar."""

    def predict(prompt: list[int]) -> list[int]:
        events = cluster.call("Generate", model=model, tokens={"ids": prompt}, sampling=ONE_TOKEN)
        return [token for event in events for token in event.chunk.token_ids]

    same, total = sum(predict(prompt) == [token] for prompt, token in predictions), len(predictions)
    return f"{same} of {total}, {same / total:.2%}", total >= MIN_POSITIONS and same / total >= MIN_AGREEMENT


def compare_language_model(cluster: Cluster, report: Report, expected: reference.LanguageReference) -> None:
    compare_tokens(cluster, report, LANGUAGE_MODEL, expected)
    check = f"  same top token with --quantize none, at least {MIN_AGREEMENT:.0%}"
    report.add(check, *agreement(cluster, LANGUAGE_MODEL, expected.predictions))
    for quantization in ("q8_0", "q4_k"):
        model = f"quantized-{quantization.replace('_', '-')}"
        with cluster.serving(model, LANGUAGE_MODEL, "--name", model, "--quantize", quantization, "--context", CONTEXT):
            figure, _ = agreement(cluster, model, expected.predictions)
        report.add(f"  same top token with --quantize {quantization}", figure)


def compare_family(cluster: Cluster, report: Report, model: str) -> None:
    compare_tokens(cluster, report, model, reference.language_reference(model, with_predictions=False))
    options = {"max_tokens": 16, "temperature": 0, "chat_template_kwargs": {"enable_thinking": False}}
    answer = cluster.post("/v1/chat/completions", model=model, messages=reference.CONVERSATIONS[0], **options)
    text = answer["choices"][0]["message"]["content"]
    report.add("  names the capital of France", f"{text!a:.60}", "Paris" in text)


def compare_embeddings(cluster: Cluster, report: Report, model: str, cases: list[reference.EmbeddingReference]) -> None:
    counts: list[tuple[object, object, object]] = []
    cosines = []
    for case in cases:
        options = {"truncate": True} if case.is_truncated else {}
        answer = cluster.post("/v1/embeddings", model=model, input=case.text, **options)
        vector = np.array(answer["data"][0]["embedding"])
        counts.append((case.text, answer["usage"]["prompt_tokens"], case.tokens))
        cosines.append(float(vector @ case.vector / np.linalg.norm(vector)))
    expect_equal(report, "  texts with identical token counts", counts)
    worst = int(np.argmin(cosines))
    figure = f"{cosines[worst]:.6f}, for {cases[worst].text!a:.40}"
    report.add(f"  lowest cosine, at least {MIN_COSINE}", figure, cosines[worst] >= MIN_COSINE)
    check = f"  cosine of the long text, truncated to {cases[-1].tokens} tokens"
    report.add(check, f"{cosines[-1]:.6f}", cases[-1].is_truncated and cosines[-1] >= MIN_COSINE)


def compare_reranking(cluster: Cluster, report: Report, model: str, scores: list[list[float]]) -> None:
    orders: list[tuple[object, object, object]] = []
    errors = []
    for query, expected in zip(reference.QUERIES, scores, strict=True):
        results = cluster.post("/v1/rerank", model=model, query=query, documents=reference.DOCUMENTS)["results"]
        orders.append((query, [result["index"] for result in results], np.argsort(expected)[::-1].tolist()))
        errors += [abs(result["relevance_score"] - expected[result["index"]]) for result in results]
    expect_equal(report, f"  queries with the same order of {len(reference.DOCUMENTS)} documents", orders)
    report.add("  largest difference of a score", f"{max(errors):.6f}")


def compare(binary: Path, folder: Path, report: Report) -> None:
    language = reference.language_reference(LANGUAGE_MODEL)
    encoders: dict[str, Callable[[Cluster, Report, str], None]] = {
        model: partial(compare_embeddings, cases=reference.embedding_reference(model)) for model in EMBEDDING_MODELS
    }
    encoders[RERANKER] = partial(compare_reranking, scores=reference.reranking_reference(RERANKER))

    @contextmanager
    def section(model: str) -> Iterator[None]:
        """An error of one model does not hide the figures of the others."""
        report.add(model, "")
        try:
            yield
        except (OSError, AssertionError, grpc.RpcError) as error:
            report.add("  error", str(error), False)

    with ExitStack() as lifetime:
        cluster = Cluster(binary, folder, lifetime, LANGUAGE_MODEL, "--quantize", "none", "--context", CONTEXT)
        for model, comparison in encoders.items():
            with section(model), cluster.serving(model, model):
                comparison(cluster, report, model)
        for model in OTHER_FAMILIES:
            with section(model), cluster.serving(model, model, "--context", CONTEXT):
                compare_family(cluster, report, model)
        with section(LANGUAGE_MODEL):
            compare_language_model(cluster, report, language)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    binary = parser.parse_args().binary
    if not binary.is_file():
        parser.error(f"there is no binary at {binary}")
    verify(partial(compare, binary.absolute()))


if __name__ == "__main__":
    main()
