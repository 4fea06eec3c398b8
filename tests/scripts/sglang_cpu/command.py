"""The `sglang` command for a machine without a GPU. `make` installs it in place of SGLang's own, which it calls.

It adds the flags and variables for the CPU, so that the tests can use the shipped engine file. KV_TOKENS sets the size
of the KV cache.
"""

import os
import sys
import sysconfig
from importlib import import_module
from pathlib import Path

FLAGS = [
    "--device=cpu",
    "--dtype=float32",
    "--attention-backend=torch_native",
    "--lora-backend=torch_native",
    "--disable-custom-all-reduce",
    "--sleep-on-idle",
    f"--max-total-tokens={os.environ.get('KV_TOKENS', '4096')}",
]
VARIABLES = {
    # SGLang would find its address by connecting a socket to a public one.
    "SGLANG_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "SGLANG_USE_CPU_ENGINE": "1",
    "SGLANG_CPU_OMP_THREADS_BIND": "0|0",
    "OMP_NUM_THREADS": "1",
    # A group falls back to Gloo only if NCCL fails to load.
    "SGLANG_NCCL_SO_PATH": os.devnull,
}
# The modules of the tests' models. Importing the hundreds of others would take most of a start.
MODELS = {"bert", "granite", "granitemoehybrid", "llama"}


def main() -> None:
    modules = {file.stem for file in Path(sysconfig.get_path("purelib"), "sglang/srt/models").iterdir()}
    os.environ.update(VARIABLES, SGLANG_DISABLED_MODEL_ARCHS=",".join(modules - MODELS))
    if "--enable-lora" in sys.argv:
        os.environ["UNPINNED_MEMORY"] = "1"
    sys.argv += FLAGS
    import_module("sglang.cli.main").main()


if __name__ == "__main__":
    main()
