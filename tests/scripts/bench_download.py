"""Compares a node's download with `hf download` and `sha256sum`, and counts what five nodes read from the hub."""

import argparse
import json
import os
import shutil
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from limited_hub import LimitedHub
from machines import Machines
from processes import wait_until
from tiny_safetensors import write_tiny_folder

MODEL = "acme/large"
FILES, NODES, ROUNDS = 8, 5, 3
MB = 1_000_000
MAX_HUB_READS = 1.2
TIMEOUT_SECONDS = 900


def write_model(folder: Path, file_mb: int) -> Path:
    """Writes the tiny model's description with weights that only a stand-in engine accepts."""
    (write_tiny_folder(folder) / "model.safetensors").unlink()
    names = {f"padding.{n}.weight": f"model-{n:05}-of-{FILES:05}.safetensors" for n in range(1, FILES + 1)}
    for tensor, name in names.items():
        header = json.dumps({tensor: {"dtype": "F32", "shape": [file_mb * MB // 4], "data_offsets": [0, file_mb * MB]}})
        (folder / name).write_bytes(struct.pack("<Q", len(header)) + header.encode() + os.urandom(MB) * file_mb)
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": names}), encoding="utf-8")
    return folder


def time_ours(cluster: Machines) -> float:
    os.sync()
    began = time.monotonic()
    cluster.run("weights", "fetch", MODEL, "--node", "1")
    seconds = time.monotonic() - began
    cluster.run("weights", "prune", "--all")
    return seconds


def time_peer(hf: Path, folder: Path) -> tuple[float, float]:
    """Returns the seconds of the download, and those with the checksums."""
    os.sync()
    began = time.monotonic()
    subprocess.run(
        [hf, "download", MODEL, "--quiet", "--local-dir", folder],
        check=True,
        stdout=subprocess.DEVNULL,
        timeout=TIMEOUT_SECONDS,
    )
    downloaded = time.monotonic() - began
    subprocess.run(
        ["sha256sum", *folder.glob("model*")], check=True, stdout=subprocess.DEVNULL, timeout=TIMEOUT_SECONDS
    )
    seconds = time.monotonic() - began
    shutil.rmtree(folder)
    return downloaded, seconds


def hub_reads(cluster: Machines, hub: LimitedHub, kills: bool) -> float:
    """Starts a replica on each node, and returns the bytes from the hub relative to the model's size."""
    size: int = sum(entry["size"] for entry in hub.files.values())

    def phases() -> list[str]:
        return [replica["phase"] for node in cluster.read("status")["nodes"] for replica in node["replicas"]]

    cluster.run("model", "scale", MODEL, "0")
    wait_until("the replicas have stopped", lambda: not phases())
    wait_until(
        "the disks are empty", lambda: not any(one["used_bytes"] for one in cluster.read("weights", "prune", "--all"))
    )
    hub.sent.clear()
    cluster.run("model", "scale", MODEL, str(NODES))
    if kills:
        wait_until("half has been sent", lambda: sum(hub.sent) >= size / 2, TIMEOUT_SECONDS)
        cluster.nodes[0].process.kill()
    wait_until("the replicas are ready", lambda: phases().count("ready") >= NODES - kills, TIMEOUT_SECONDS)
    return sum(hub.sent) / size


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("hf", type=Path)
    parser.add_argument("--work", type=Path, help="a folder with room for six copies of the model")
    parser.add_argument("--file-mb", type=int, default=500)
    parser.add_argument("--rates", type=int, nargs="*", default=[100, 25], help="MB/s of each connection")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.work) as name, ExitStack() as lifetime:
        folder = Path(name)
        hub = LimitedHub(write_model(folder / "hub", options.file_mb), 25 * MB)
        os.environ.update(HF_ENDPOINT=hub.url, HF_HOME=str(folder / "hf"), HF_TOKEN="", HF_HUB_DISABLE_UPDATE_CHECK="1")
        command = json.dumps([sys.executable, str(Path(__file__).with_name("stand_in_engine.py")), "{port}", name])
        engine = f'\n[[engines]]\nname = "stand-in"\ndialect = "completions"\ncommand = {command}\n'
        cluster = Machines(options.binary, folder, lifetime, engine, NODES)
        file = folder / "models.json"
        file.write_text(json.dumps({"deployments": {MODEL: {"engine": "stand-in", "replicas": 0}}}), encoding="utf-8")
        cluster.run("apply", "-f", str(file))
        for rate in options.rates:
            hub.rate = rate * MB
            rounds = [(time_ours(cluster), *time_peer(options.hf, folder / "peer")) for _ in range(ROUNDS)]
            ours, download, both = (statistics.median(column) for column in zip(*rounds, strict=True))
            times = f"HelixFlow {ours:.1f} s, hf {download:.1f} s, with sha256sum {both:.1f} s"
            print(f"{rate} MB/s: {times}: {both / ours:.2f}x", flush=True)
        reads = [hub_reads(cluster, hub, kills) for kills in (False, True)]
        print(f"{NODES} nodes read {reads[0]:.2f} times the model from the hub, and {reads[1]:.2f} if one is killed")
    if max(reads) > MAX_HUB_READS:
        sys.exit(f"that is more than {MAX_HUB_READS}")


if __name__ == "__main__":
    main()
