"""The Kubernetes manifests pass schema validation, and their settings are consistent with each other."""

from __future__ import annotations

import json
import logging
import re
from typing import Any

import pytest

from kvmesh.config.settings import HTTP_PORT_DEFAULT, AgentSettings, RouterSettings, parse_size
from kvmesh.engines.notices import Notices
from kvmesh.engines.sglang import identity as sglang_identity
from kvmesh.engines.vllm import identity
from kvmesh.node.web.guard import OPEN_PATH, READY_PATH
from tests.deploy.pods import FIELDS, settings
from tests.deploy.support import DEPLOY, environment_of

yaml = pytest.importorskip("yaml", reason="PyYAML is not installed: run `make setup`")
MESH = list(yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()))
SERVICE, AGENTS, CONTROLLERS = MESH
FRONT, ROUTERS = yaml.safe_load_all((DEPLOY / "router.yaml").read_text())
ENGINE = yaml.safe_load((DEPLOY / "engine-pod.yaml").read_text())
SGLANG = yaml.safe_load((DEPLOY / "sglang-pod.yaml").read_text())


@pytest.mark.parametrize("manifest", [*MESH, FRONT, ROUTERS, ENGINE, SGLANG], ids=lambda manifest: manifest["kind"])
def test_manifests_match_kubernetes_schemas(manifest: dict[str, Any]) -> None:
    schemas = pytest.importorskip("kubernetes_validate", reason="kubernetes-validate is not installed")
    schemas.validate(manifest, schemas.latest_version(), strict=True)


@pytest.mark.parametrize("workload", [AGENTS, CONTROLLERS, ROUTERS], ids=["agents", "controllers", "routers"])
def test_workload_join_address_ports_mounts_and_probes_are_consistent(
    workload: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    template = workload["spec"]["template"]
    pod, labels = template["spec"], template["metadata"]["labels"]
    (container,) = pod["containers"]
    found = settings(monkeypatch, pod)
    assert workload["spec"]["selector"]["matchLabels"].items() <= labels.items()
    assert found.join == (f"{SERVICE['metadata']['name']}:{found.gossip_port}",)
    assert found.bind == FIELDS["status.podIP"]
    assert {(entry["port"], entry.get("protocol")) for entry in SERVICE["spec"]["ports"]} == {
        (found.mesh_port, None), (found.gossip_port, None), (found.gossip_port, "UDP"), (HTTP_PORT_DEFAULT, None),
    }  # fmt: skip
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    assert (mounts["key"], mounts["state"]) == (str(found.key_file.parent), str(found.state_dir))
    for probe in ("livenessProbe", "readinessProbe"):
        request = container[probe]["httpGet"]
        assert {"name": request["port"], "containerPort": HTTP_PORT_DEFAULT} in container["ports"]
        assert request["path"] in (OPEN_PATH, READY_PATH)  # these paths need no token


def test_mesh_service_selects_agents_and_controllers() -> None:
    for workload in (AGENTS, CONTROLLERS):
        assert SERVICE["spec"]["selector"].items() <= workload["spec"]["template"]["metadata"]["labels"].items()


def test_router_matches_its_service_and_engine_pod_advertises_its_url(monkeypatch: pytest.MonkeyPatch) -> None:
    template = ROUTERS["spec"]["template"]
    router = settings(monkeypatch, template["spec"])
    assert isinstance(router, RouterSettings)
    waits_s = int(template["spec"]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"][1])
    assert waits_s + router.shutdown_s < template["spec"]["terminationGracePeriodSeconds"]
    for port, number in zip(FRONT["spec"]["ports"], (router.port, router.gateway_port), strict=True):
        assert {"name": port["targetPort"], "containerPort": number} in template["spec"]["containers"][0]["ports"]
    assert FRONT["spec"]["selector"].items() <= template["metadata"]["labels"].items()
    (engine,) = ENGINE["spec"]["containers"]
    (name,) = (
        entry["name"]
        for entry in engine["env"]
        if entry.get("valueFrom") == {"fieldRef": {"fieldPath": "status.podIP"}}
    )
    for address, url in (("10.1.0.5", "http://10.1.0.5:8000"), ("fd00::5", "http://[fd00::5]:8000")):
        transfer = json.loads(engine["args"][2].replace(f"$({name})", address))
        assert identity.settings(transfer["kv_connector_extra_config"]) == {"engine_url": url}


def test_engine_pod_mounts_the_socket_of_the_node_local_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    pod, engine = AGENTS["spec"]["template"]["spec"], ENGINE["spec"]
    agent = settings(monkeypatch, pod)
    assert isinstance(agent, AgentSettings)
    assert agent.name == FIELDS["spec.nodeName"]
    limit = pod["containers"][0]["resources"]["limits"]["memory"]
    assert parse_size(f"{limit}B") - agent.memory_bytes == parse_size("4GiB")
    assert engine["securityContext"]["supplementalGroups"] == [int(agent.socket_group)]
    assert environment_of("vllm")["KVMESH_SOCKET"] == str(agent.socket)
    folders = set()
    for spec in (pod, engine):
        (volume,) = (volume for volume in spec["volumes"] if volume["name"] == "socket")
        folders.add(volume["hostPath"]["path"])
        assert {"name": "socket", "mountPath": str(agent.socket.parent)} in spec["containers"][0]["volumeMounts"]
    assert len(folders) == 1


def test_sglang_pod_has_the_same_agent_socket_setup_as_the_vllm_pod():
    (container,), (vllm,) = SGLANG["spec"]["containers"], ENGINE["spec"]["containers"]
    assert (SGLANG["spec"]["volumes"], container["volumeMounts"]) == (ENGINE["spec"]["volumes"], vllm["volumeMounts"])
    assert SGLANG["spec"]["securityContext"] == ENGINE["spec"]["securityContext"]
    assert {"name": "KVMESH_SOCKET", "value": environment_of("vllm")["KVMESH_SOCKET"]} in container["env"]

    extra = json.loads(container["args"][-1].replace("$(POD_IP)", "10.1.0.5"))
    assert sglang_identity.settings(extra, Notices(logging.getLogger("sglang.kvmesh"))) == {
        "engine_url": "http://10.1.0.5:8000"
    }


def test_engine_pod_creates_socket_host_path_if_agent_has_not_yet():
    for path in (DEPLOY / "engine-pod.yaml", DEPLOY / "helm/templates/NOTES.txt"):
        assert set(re.findall(r"hostPath: .*type: (\w+)", path.read_text())) == {"DirectoryOrCreate"}


def test_the_chart_has_copies_of_the_alerts_and_the_dashboard():
    assert not any(path.is_symlink() for path in (DEPLOY / "helm").rglob("*"))
    for name in ("alerts.yaml", "dashboard.json"):
        assert (DEPLOY / "helm/files" / name).read_text() == (DEPLOY / name).read_text(), "run `make manifests`"
