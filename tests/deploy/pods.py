"""Derives the settings of a kvmesh process from a Kubernetes pod spec."""

from __future__ import annotations

from typing import Any

import pytest

from kvmesh.config.settings import NodeSettings
from tests.deploy.support import environment_of, settings_of

FIELDS = {"status.podIP": "10.1.0.5", "spec.nodeName": "node-1.example"}


def settings(monkeypatch: pytest.MonkeyPatch, pod: dict[str, Any]) -> NodeSettings:
    """The settings with which a pod's only container would start."""
    (container,) = pod["containers"]
    values = {
        entry["name"]: entry["value"] if "value" in entry else FIELDS[entry["valueFrom"]["fieldRef"]["fieldPath"]]
        for entry in container["env"]
    }
    return settings_of(monkeypatch, container["args"], environment_of("image") | values)
