"""Names a GPU's type, for the namespaces of KV caches whose format the hardware may select."""

from __future__ import annotations

import torch


def compute_capability(device: torch.device | None = None) -> str:
    """For example ``sm90`` for an H100, and ``sm100`` for a B200. `device`: by default the current GPU."""
    major, minor = torch.cuda.get_device_capability(device)
    return f"sm{major}{minor}"
