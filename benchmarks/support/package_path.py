"""Where an engine's own interpreter finds kvmesh."""

from pathlib import Path
from typing import Final

LINKS: Final = Path(__file__).parents[2] / "build/links"
"""For ``PYTHONPATH``: the package ``kvmesh`` as links to its three source folders. ``make links`` creates it."""
