"""``kvmesh keys rotate``: replaces the cluster key on all nodes, while they serve.

It installs a new key, makes it the primary, and removes all others. A node that restarts between two steps must still
fit in, so each step must have been saved by every node before the next begins. If one fails, the rotation stops with
the old key still valid, and can be repeated.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kvmesh.base.errors import CallerError, KVMeshError, SettingsError
from kvmesh.base.wording import listed
from kvmesh.cli.flags.options import ClusterFlags
from kvmesh.cli.output.printing import counted, print_json, print_line
from kvmesh.client.cluster import ClusterClient
from kvmesh.client.controller_client import ControllerClient
from kvmesh.config.file import client_settings
from kvmesh.discovery.gossip.wire.keyring import Keyring, generate_key, key_fingerprint

BY_HAND = "rotate step by step, as docs/security.md shows"


def rotate(cluster: ClusterFlags, *, ignore_down: bool) -> int:
    """Rotate the key, and print what else must change. Raises `CallerError` if it has to stop."""
    key = generate_key()
    with cluster.open() as client:
        _check_members(client, ignore_down=ignore_down)
        held = _check(client.keys("list"), "nothing was changed")
        own_file = _OwnKeyFile(cluster, client, {row["fingerprint"] for row in held["keys"]})
        _install(client, key, own_file)

        _check(client.keys("use", key), "both keys are valid")
        own_file.save([key, *own_file.keys])

    with cluster.open() as client:  # anew, since a node closes the connections of a key that it removes
        down = _check_members(client, ignore_down=ignore_down, state="both keys are valid")
        result = _check(client.keys("list"), "both keys are valid")
        old = [row["fingerprint"] for row in result["keys"] if row["fingerprint"] != key_fingerprint(key)]
        for fingerprint in old:
            result = _check(client.keys("remove", bytes.fromhex(fingerprint)), f"the key {fingerprint} is still valid")
        own_file.save([key])

    nodes = [node["name"] for node in result["nodes"]]
    _print_result(key_fingerprint(key), old, nodes, down, own_file.path, as_json=cluster.as_json)
    return 0


class _OwnKeyFile:
    """The key file of this command, which no node may be there to rewrite. `path` is None if it has none."""

    def __init__(self, cluster: ClusterFlags, client: ClusterClient, fingerprints: set[str]) -> None:
        self.path: Path | None = None
        self.keys: tuple[bytes, ...] = ()
        self._is_needed = isinstance(client, ControllerClient)

        named = cluster.key_file or client_settings(cluster.config).key_file
        if named:
            with contextlib.suppress(SettingsError):  # the agent's socket needs no key
                self.keys = Keyring.load(named).keys
        if fingerprints.intersection(map(key_fingerprint, self.keys)):  # or else it is another cluster's
            self.path = Path(named)

    def save(self, keys: list[bytes]) -> None:
        """Raises `SettingsError` if the command would lock itself out."""
        if self.path is None:
            return

        try:
            Keyring(keys).save(self.path)
        except SettingsError:
            if self._is_needed:
                raise
            self.path = None


def _install(client: ClusterClient, key: bytes, own_file: _OwnKeyFile) -> None:
    """Have all nodes accept the key. If one does not, take it back, so that attempts do not fill the keyrings."""
    try:
        _check(client.keys("install", key), "the old key stays in use")
        own_file.save([*own_file.keys, key])
    except KVMeshError:
        with contextlib.suppress(KVMeshError):
            client.keys("remove", key)
        raise


def _check_members(client: ClusterClient, *, ignore_down: bool, state: str = "nothing was changed") -> list[str]:
    """The nodes that are down. Raises `CallerError` if a rotation would lock out a member."""
    view = client.nodes()
    down = [node["name"] for node in view["nodes"] if node["epoch"] and node["state"] in ("failed", "left")]
    foreign = [node["name"] for node in view["nodes"] if not node["epoch"] and node["state"] in ("alive", "suspect")]

    if foreign:
        raise CallerError(f"{state}: other programs share this gossip ({listed(foreign)}), so {BY_HAND}")
    if view["view_gap"] and not ignore_down:
        raise CallerError(f"{state}, since some nodes may be out of sight: {view['view_gap']}")
    if down and not ignore_down:
        raise CallerError(
            f"{state}, since nodes that are down would be locked out: {listed(down)}. Start them, or pass "
            "--ignore-down, and give them the new key file before they return"
        )
    return sorted(down)


def _check(result: Mapping[str, Any], state: str) -> Mapping[str, Any]:
    """The result of a step, if every node has carried it out and saved it. `state`: how a failure leaves the keys."""
    faults = [node for node in result["nodes"] if node["error"]]
    if not faults and not result["error"]:
        return result

    why = result["error"]
    remedy = "Fix that, and rotate again"
    if faults:
        same = [node["name"] for node in faults if node["error"] == faults[0]["error"]]
        why = f"{listed(same)}: {faults[0]['error']}"
        if faults[0]["status"] == "ok":  # applied, but not saved
            remedy = f"For a Kubernetes Secret or another file that nodes may not write, {BY_HAND}"
    raise CallerError(f"the rotation has stopped, and {state}. {why}. {remedy}")


def _print_result(
    fingerprint: str, old: list[str], nodes: list[str], down: list[str], key_file: Path | None, *, as_json: bool
) -> None:
    source = key_file or "CLUSTER.key"
    steps = [
        f"the HTTP token of Prometheus and the web UI: kvmesh keygen --token {source}",
        f"any write token: kvmesh keygen --write-token {source}",
        f"any read-only key: kvmesh keygen --reader {source}",
        "copies of the key file where no node runs: other workstations, images, secret stores",
    ]
    if down:
        steps.append(f"the key files of the nodes that are down: {', '.join(down)}")

    if as_json:
        document = {"operation": "rotate", "fingerprint": fingerprint, "done": True, "removed": old, "nodes": nodes}
        print_json(document | {"down": down, "key_file": key_file and str(key_file), "to_replace": steps})
        return

    print_line(f"the key {fingerprint} has replaced {listed(old)} on {counted(len(nodes), 'node')}")
    print_line("these no longer work, so replace them now:")
    for step in steps:
        print_line(f"- {step}")
