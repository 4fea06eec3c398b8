"""Makes a vLLM for CUDA run on an x86 CPU too. Run it with that vLLM's Python: vllm_for_cpu.py SOURCE_ARCHIVE

No CPU build of the newest vLLM is on PyPI, and its own build for x86 downloads oneDNN and Triton for CPUs from GitHub.
vLLM needs neither on other CPUs: it has a model runner without Triton, and PyTorch can multiply the matrices.
So this compiles vLLM's own kernels for AVX2 with the operators of that runner, and selects the runner on x86.
"""

import importlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
from pathlib import Path

LIBRARY = "_C_AVX2"
KERNELS = [
    "activation",
    "block_table",
    "cpu_attn",
    "cpu_fused_moe",
    "cpu_isa",
    "dynamic_4bit_int_moe_cpu",
    "fp8_quant",
    "input_batch",
    "layernorm",
    "mamba_cpu",
    "mla_decode",
    "pos_encoding",
    "sampling_kernels",
    "sgl-kernels/fla",
    "spec_decode_utils",
    "topk_topp_exact",
    "torch_bindings",
    "utils",
]
FLAGS = ["-O2", "-mavx2", "-mf16c", "-fopenmp", "-w"]
DEFINITIONS = ["VLLM_CPU_EXTENSION", "VLLM_STANDALONE_CPU_MRV2", "VLLM_NUMA_DISABLED"]

# Each edit is a text that must occur once, and its replacement.
BINDING_EDITS = {
    # Without the operators of oneDNN, vLLM multiplies with PyTorch.
    "// Quantization\n#if defined(__AVX512F__) || defined(__AVX2__)": "// Quantization\n#if 0",
}
PLATFORM_EDITS = {
    "== CpuArchEnum.X86 and not HAS_TRITON:": "is None:",
    "return not HAS_TRITON and cls.get_cpu_architecture() != CpuArchEnum.X86": "return True  # on x86 too",
    # A newer CPU would look for a library with wider instructions.
    "if torch.cpu._is_avx512_supported():\n                if torch.cpu._is_avx512_bf16": (
        "if False:  # only AVX2 is built\n                if torch.cpu._is_avx512_bf16"
    ),
}


def edited(file: Path, edits: dict[str, str]) -> str:
    text = file.read_text()
    for old, new in edits.items():
        if text.count(old) != 1:
            sys.exit(f"{file.name} has changed in this release of vLLM: adapt the edit of {old!r}")
        text = text.replace(old, new)
    return text


def compile_kernels(source: Path) -> Path:
    kernels = source / "csrc/cpu"
    subprocess.run([sys.executable, kernels / "generate_cpu_attn_dispatch.py"], check=True)
    bindings = kernels / "torch_bindings.cpp"
    bindings.write_text(edited(bindings, BINDING_EDITS))

    # PyTorch runs the `ninja` that is installed beside this Python.
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    os.environ.setdefault("MAX_JOBS", str(os.cpu_count()))
    build = source / "build"
    build.mkdir()
    importlib.import_module("torch.utils.cpp_extension").load(
        name="_C",
        sources=[str(kernels / f"{name}.cpp") for name in KERNELS],
        extra_cflags=FLAGS + [f"-D{name}" for name in DEFINITIONS],
        extra_include_paths=[str(source / "csrc")],
        build_directory=str(build),
        with_cuda=False,
        is_python_module=False,
    )
    return build / "_C.so"


def main() -> None:
    package = Path(sysconfig.get_path("purelib"), "vllm")

    with tempfile.TemporaryDirectory() as folder, tarfile.open(sys.argv[1]) as archive:
        archive.extractall(folder, filter="data")
        [source] = Path(folder).iterdir()

        # The archive has the unchanged file, so a second run gives the same result.
        platform = edited(source / "vllm/platforms/cpu.py", PLATFORM_EDITS)
        shutil.copy(compile_kernels(source), package / f"{LIBRARY}.so")

    (package / "platforms/cpu.py").write_text(platform)


if __name__ == "__main__":
    main()
