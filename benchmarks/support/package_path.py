"""The path from which an inference engine such as vLLM, running in its own virtualenv, imports kvmesh."""

from pathlib import Path
from typing import Final

LINKS: Final = Path(__file__).parents[2] / "build/links"
"""A ``PYTHONPATH`` entry that provides the package ``kvmesh`` as symlinks to its source. ``make links`` creates it."""
