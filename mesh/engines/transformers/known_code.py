"""Checks that a transformers model runs only known code, meaning code from transformers or PyTorch.

Third-party code and forward hooks may compute a different KV cache from the same weights and settings, and can be
installed at any time. So the check runs before each call, in the caller's thread.
"""

from __future__ import annotations

import inspect
import itertools
import sys
from collections.abc import Callable, Hashable, Iterator
from functools import cache, partial
from types import FunctionType
from typing import Any

import torch

from kvmesh.engines.transformers.compat import ALL_ATTENTION_FUNCTIONS, ALL_MASK_ATTENTION_FUNCTIONS

_KNOWN_CODE = ("torch", "transformers", "kernels")
"""The packages whose code is trusted not to alter the KV cache, in addition to the standard library."""
_KNOWN_KERNELS = "`kernels-community/"
"""The repository prefix of the Hub kernels that transformers itself installs in a model, if the hardware has any."""
_HARMLESS_HOOKS = (
    "transformers.utils.output_capturing",
    "kvmesh.tools.demo.engine",
    "kvmesh.engines.transformers.splice.gaps",
)
"""Python modules whose forward hooks are safe: they change nothing, or affect only the call that registered them."""
_KNOWN_ATTENTION = ("eager", "sdpa", "flex_attention", "flash_attention")
"""The prefixes of the attention implementations of transformers."""
_CALLED_MODULES = frozenset({"torch.nn.functional", "transformers.cache_utils", "transformers.masking_utils"})
"""Python modules that modeling code calls into, and that are therefore also checked for monkey patches."""


def unknown_part(model: Any, *, named: bool) -> str | None:
    """Describe the part of `model` that could make its KV cache differ from that of others in its namespace, or None.

    `named`: the user has set an explicit revision. That also identifies the code, so third-party code is allowed.
    """
    if any(map(_may_change, _hooks(torch.nn.modules.module, "_global"))):
        return "a global forward hook may change the KV cache"

    for name, module in model.named_modules():
        if module.training:
            return "the model is in training mode, where dropout makes the KV cache random: call model.eval()"
        if any(map(_may_change, _hooks(module))):
            return f"a forward hook on {name or 'the model'} may change the KV cache"
        if not (named or _runs_known_code(module)):
            return (
                f"{name or 'the model'} ({type(module).__name__}) runs code from outside transformers: "
                "identify it and the weights with revision=..."
            )

    attention = attention_of(model)
    if not named and attention and not attention.startswith(_KNOWN_ATTENTION):
        return f"the attention {attention!r} is not from transformers: identify it and the weights with revision=..."
    if not named and (replaced := replaced_functions(model)):
        return f"{replaced[0][0]} was replaced by code from outside transformers: identify it with revision=..."
    return None


def replaced_functions(model: Any) -> list[tuple[str, Any]]:
    """The (name, function) pairs of the functions that the model uses and that another package has monkey-patched.

    Libraries replace attention functions, the rotary embedding or methods of the cache in this way.
    """
    attention = attention_of(model)
    tables = (("attention", ALL_ATTENTION_FUNCTIONS), ("mask", ALL_MASK_ATTENTION_FUNCTIONS))
    chosen = [(f"the {kind} {attention!r}", table.get(attention)) for kind, table in tables]

    homes = {type(module).__module__ for module in model.modules()} | _CALLED_MODULES
    called = itertools.chain(chosen, *(_functions(sys.modules[home]) for home in sorted(homes) if home in sys.modules))
    return [(name, function) for name, function in called if function is not None and not _is_known_function(function)]


def _functions(owner: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """The functions of a module and of its classes, by name."""
    for name, value in vars(owner).items():
        is_object = not prefix and callable(value) and not isinstance(value, type) and isinstance(value, Hashable)
        if isinstance(value, (FunctionType, partial)) or is_object:
            yield f"{prefix or owner.__name__}.{name}", value
        elif isinstance(value, type) and not prefix and value.__module__ == owner.__name__:
            yield from _functions(value, f"{owner.__name__}.{name}")


def attention_of(model: Any) -> str | None:
    """The name of the attention implementation."""
    name: str | None = getattr(model.config.get_text_config(decoder=True), "_attn_implementation", None)
    return name


def _runs_known_code(module: Any) -> bool:
    attributes = vars(module)
    replaceable = (module, *attributes.get("_kernel_funcs", {}).values())  # a kernel can replace their forward()
    kernels = [vars(part)["_kernel_repo"] for part in replaceable if "_kernel_repo" in vars(part)]
    if not all(str(kernel).startswith(_KNOWN_KERNELS) for kernel in kernels):
        return False

    replaced = {name for name in attributes if isinstance(getattr(type(module), name, None), FunctionType)}
    if "_kernel_repo" in attributes:
        replaced.discard("forward")
    return not replaced and _is_known(type(module).__module__, type(module).forward)


def _hooks(owner: Any, prefix: str = "") -> Iterator[Callable[..., Any]]:
    """The forward hooks of `owner`, or with `prefix` "_global" the global ones. PyTorch has no public API for this."""
    for kind in ("_forward_pre_hooks", "_forward_hooks"):
        yield from vars(owner)[prefix + kind].values()


def _may_change(hook: Callable[..., Any]) -> bool:
    return _home(hook) not in _HARMLESS_HOOKS


@cache
def _is_known(home: str, forward: Callable[..., Any]) -> bool:
    """Whether both a class, defined in the Python module `home`, and its `forward` come from `_KNOWN_CODE`.

    The method may have been replaced or wrapped.
    """
    homes = {home, _home(forward), _home(inspect.unwrap(forward))}
    return all(home.partition(".")[0] in _KNOWN_CODE for home in homes)


def _home(function: Callable[..., Any]) -> str:
    """The name of the module that defines `function`. `__module__` is unreliable: `functools.wraps` copies it."""
    names = getattr(function, "__globals__", None)
    if names is None:  # a function compiled by torch.jit, or a callable object
        return str(getattr(function, "qualified_name", "")).removeprefix("__torch__.") or type(function).__module__
    spec = names.get("__spec__")  # under `python -m`, `__name__` is "__main__", but the spec has the real name
    return str(spec.name if spec else names.get("__name__", ""))


@cache
def _is_known_function(function: Callable[..., Any]) -> bool:
    """Whether a function is from a known package, also inside decorators such as `torch.no_grad`."""
    plain = function.func if isinstance(function, partial) else function
    homes = {_home(candidate).partition(".")[0] for candidate in (plain, inspect.unwrap(plain))}
    return all(
        home in (*_KNOWN_CODE, "typing_extensions", "safetensors") or home in sys.stdlib_module_names for home in homes
    )
