"""Provides SmolLM2-135M-Instruct, the demo's model, to tests that need real weights."""

from __future__ import annotations

from pathlib import Path

from kvmesh.tools.demo.model import download_model


def real_model() -> Path:
    """The folder of SmolLM2-135M-Instruct. The first call downloads the model (270 MB)."""
    return download_model()
