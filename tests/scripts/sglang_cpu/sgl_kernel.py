"""A replacement for SGLang's package of kernels, of which PyPI has no build for the CPU.

Each process of SGLang imports it, and then computes with PyTorch. So it also patches the few calls that need a GPU.
"""

import os
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

import torch

__path__: list[str] = []


def refuse(kernel: str, *_: Any, **__: Any) -> NoReturn:
    raise NotImplementedError(f"SGLang has called the kernel {kernel}, which has no replacement")


def __getattr__(kernel: str) -> Callable[..., NoReturn]:
    if kernel.startswith("__"):
        raise AttributeError(kernel)
    return partial(refuse, kernel)


def seeded_noise(seeds: Any, positions: Any, tokens: Any) -> Any:
    """Returns 32 random bits for each sequence and token. A seed repeats its samples, but not those of a GPU."""
    states = zip(seeds.tolist(), positions.tolist(), strict=True)
    generators = [torch.Generator().manual_seed(hash(state)) for state in states]
    return torch.stack([torch.randint(2**32, tokens.shape, generator=one) for one in generators]).to(torch.uint32)


def unpinned(factory: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    return factory(*arguments, **options | {"pin_memory": False})


torch.library.define("sgl_kernel::murmur_hash32_cpu", "(Tensor seeds, Tensor positions, Tensor tokens) -> Tensor")
torch.library.impl("sgl_kernel::murmur_hash32_cpu", "cpu", seeded_noise)
# A test ends sooner than torch.compile would.
torch.compiler.set_stance("force_eager")
# SGLang synchronizes with CUDA before it sleeps, and pins the memory of adapters.
torch.cuda.synchronize = lambda *_: None
if "UNPINNED_MEMORY" in os.environ:
    torch.Tensor.pin_memory = lambda tensor: tensor
    for name in ("tensor", "zeros"):
        setattr(torch, name, partial(unpinned, getattr(torch, name)))
