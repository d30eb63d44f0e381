"""The package's public API, and that importing it loads no heavy dependencies."""

import subprocess
import sys

import pytest

import kvmesh


def test_public_api_matches_the_expected_list_and_has_docstrings() -> None:
    assert sorted(kvmesh.__all__) == [
        "AgentUnavailableError",
        "CallerError",
        "ChunkTooLargeError",
        "ClusterClient",
        "CorruptChunkError",
        "Hit",
        "KVMeshError",
        "LeaseError",
        "Lookup",
        "Mesh",
        "Namespace",
        "NamespaceError",
        "Part",
        "PeerError",
        "ProtocolError",
        "PutResult",
        "SettingsError",
        "TensorError",
        "TensorSpec",
        "UncheckedModelError",
        "UnreachableError",
        "UnsupportedModelError",
        "VersionMismatchError",
        "connect",
        "connect_cluster",
    ]
    assert all(getattr(kvmesh, name).__doc__ for name in kvmesh.__all__)
    with pytest.raises(AttributeError, match="no attribute 'conect'"):
        kvmesh.conect  # type: ignore[attr-defined]  # noqa: B018


@pytest.mark.long
@pytest.mark.parametrize(
    ("module", "absent"),
    [
        ("kvmesh", ["numpy", "zmq", "torch", "msgspec"]),
        ("kvmesh.cli", ["numpy", "zmq", "torch", "transformers", "asyncio"]),
        ("kvmesh.agent.process", ["torch", "transformers", "rich"]),
        ("kvmesh.node.controller", ["torch", "transformers", "rich", "kvmesh.agent"]),
        ("kvmesh.router.process", ["torch", "transformers", "rich", "kvmesh.agent"]),
        ("kvmesh.client.mesh", ["torch", "kvmesh.agent", "kvmesh.node"]),
    ],
)
def test_imports_do_not_load_heavy_dependencies(module: str, absent: list[str]) -> None:
    check = f"import sys, {module}; sys.exit(' '.join(n for n in {absent!r} if n in sys.modules) or None)"
    result = subprocess.run([sys.executable, "-c", check], capture_output=True, text=True, check=False)
    assert result.returncode == 0, f"import {module} brought {result.stderr}"
