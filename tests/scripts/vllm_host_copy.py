"""Replaces the one part of vLLM's KV cache offloading that needs a GPU: the copy between the device and the host."""

import importlib
from typing import Any

torch = importlib.import_module("torch")
TransferResult = importlib.import_module("vllm.v1.kv_offload.base").TransferResult


class HostCopy:
    """An offloading worker that copies at once, within the shared memory that vLLM has laid out."""

    def __init__(self, kv_caches: Any, mmap_region: Any, blocks_per_chunk: int, **_: object) -> None:
        assert blocks_per_chunk == 1
        self.region = mmap_region
        self.device = [one.tensor.view(torch.int8).view(-1, one.page_size_bytes) for one in kv_caches.tensors]
        self.host = [mmap_region.create_next_worker_view(pages.shape[1]) for pages in self.device]
        self.jobs: list[int] = []

    def submit_store(self, job: int, source: Any, target: Any) -> bool:
        for device, host in zip(self.device, self.host, strict=True):
            host[target.block_ids.tolist()] = device[source.block_ids.tolist()]
        self.jobs.append(job)
        return True

    def submit_load(self, job: int, source: Any, target: Any) -> bool:
        for device, host in zip(self.device, self.host, strict=True):
            device[target.block_ids.tolist()] = host[source.block_ids.tolist()]
        self.jobs.append(job)
        return True

    def get_finished(self) -> list[Any]:
        results = [TransferResult(job, success=True) for job in self.jobs]
        self.jobs.clear()
        return results

    def wait(self, _: set[int]) -> None:
        """Every job has ended already."""

    def shutdown(self) -> None:
        """The node removes the shared memory."""


def install() -> None:
    modules: list[Any] = [importlib.import_module(f"vllm.v1.kv_offload.{name}.spec") for name in ("cpu", "tiering")]
    for module in modules:
        module.CPUOffloadingWorker = HostCopy
    spec = modules[0].CPUOffloadingSpec
    spec.get_worker = lambda self, caches: self.create_worker(caches)
    spec._uses_shared_region = lambda _: True
