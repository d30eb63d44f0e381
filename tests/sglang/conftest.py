"""These tests need SGLang itself, which `make test-sglang` installs in an environment of its own."""

from tests.mesh.conftest import agents
from tests.mesh.engines.sglang.support import installed

__all__ = ["agents"]

collect_ignore_glob = [] if installed() else ["test_*.py"]
