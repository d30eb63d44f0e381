"""A namespace in which many tokens take little memory, for rules that need 100,000 tokens of evidence."""

import torch

from kvmesh import Namespace

LONG_SPACE = Namespace(model="m", revision="r", dtype="float32", layers=1, kv_heads=1, head_dim=2)
"""A chunk has 256 tokens, in one page."""
CHUNK = torch.zeros(next(iter(LONG_SPACE.tensors.values())).shape)
