"""Replaces the copy between the device and the host in vLLM 0.36, which takes that routine from a plug-in."""

import ctypes
import importlib
from typing import Any

numpy = importlib.import_module("numpy")
engines = importlib.import_module("vllm.v1.kv_offload.cpu.engines.base")
platforms = importlib.import_module("vllm.v1.kv_offload.cpu.platforms.base")


class InstantStream:
    """A transfer that has ended when `submit` returns, so that there is never anything to wait for."""

    def submit(self, batch: Any, count: int) -> None:
        for index in range(count):
            ctypes.memmove(int(batch.dst_ptrs[index]), int(batch.src_ptrs[index]), int(batch.sizes[index]))

    def done(self) -> bool:
        return True

    def _ignore(self, *_: object) -> None:
        """Serves as the methods that wait or measure."""

    wait_for_compute = make_compute_wait = wait_for = abort = synchronize = elapsed_seconds = _ignore


class MemoryCopier:
    def __init__(self, device_to_cpu: bool) -> None:
        self.device_to_cpu = device_to_cpu

    def new_stream(self) -> InstantStream:
        return InstantStream()

    def new_batch(self, count: int) -> Any:
        return engines.CopyBatch(*(numpy.zeros(count, dtype=numpy.uint64) for _ in range(3)))

    def close(self) -> None:
        """The copier has no resources to release."""


class CpuRuntime:
    """A device runtime for the CPU. With CUDA's capabilities, vLLM lays its shared memory out as on a GPU."""

    capabilities = platforms.RuntimeCapabilities(cpu_offload=True, shared_region=True)

    def create_copy_engine(self, *, device_to_cpu: bool, **_: object) -> MemoryCopier:
        return MemoryCopier(device_to_cpu)

    def register_host(self, *_: int) -> bool:
        return False

    def relax_stream_capture(self) -> None:
        """A CPU captures no graphs."""


def install() -> None:
    platform = importlib.import_module("vllm.platforms").PlatformEnum.CPU
    factory = importlib.import_module("vllm.v1.kv_offload.cpu.platforms.factory").DeviceRuntimeFactory
    factory.register(platform, __name__, CpuRuntime.__name__)
