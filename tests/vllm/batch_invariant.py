"""Makes vllm-cpu's linear layers batch-invariant: ``--worker-extension-cls tests.vllm.batch_invariant.Extension``.

On some CPUs, oneDNN's matrix multiplication sums in a different order for one row than for several. In bfloat16 that
changes log probabilities by up to 0.03, and sometimes a token, so a request's output depends on its batch. Computing in
float64 makes the rounded result independent of the summation order.
"""

import torch
from vllm.model_executor.layers import utils

_dispatch = utils.dispatch_cpu_unquantized_gemm


class Extension:
    """An empty class for ``--worker-extension-cls``, so that vLLM's workers import this module and apply its patch."""


def linear(inputs, weight, bias):
    if bias is not None:
        bias = bias.double()
    return torch.nn.functional.linear(inputs.double(), weight.double(), bias).to(inputs.dtype)


def dispatch(layer, remove_weight):
    if layer.weight.ndim == 2:
        layer.cpu_linear = linear
    else:  # a convolution's weight: keep vLLM's implementation
        _dispatch(layer, remove_weight)


utils.dispatch_cpu_unquantized_gemm = dispatch
