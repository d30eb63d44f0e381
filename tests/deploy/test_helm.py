"""The Helm chart: linted, rendered, and installed on a real kube-apiserver. No pods are started."""

import contextlib
import json
import os
import shutil
import subprocess

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from kvmesh.agent import prefault
from kvmesh.discovery.limits import MAP_ENTRIES_MAX
from kvmesh.engines.vllm import identity
from kvmesh.node.memory import Memory
from tests.compat import old
from tests.deploy.pods import settings
from tests.deploy.support import DEPLOY
from tests.support.ports import free_port
from tests.support.waiting import wait_until

yaml = pytest.importorskip("yaml", reason="PyYAML is not installed: run `make setup`")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("helm"), reason="Helm is missing: make test-helm")]
CHART = DEPLOY / "helm"
EVERYTHING = {
    "logFormat": "json",
    "agent": {
        "memoryGiB": 1024, "hugePages": True, "hostNetwork": True, "priorityClassName": "system-node-critical",
        "disks": [{"path": "/mnt/a/kvmesh", "sizeGiB": 800}, {"path": "/mnt/b/kvmesh", "sizeGiB": 2000000}],
        "rdma": {"enabled": True, "devices": "mlx5_0:1,mlx5_1:1"}, "extraArgs": ["--disk-write=all"],
        "seLinuxOptions": {"type": "spc_t"},
    },
    "router": {"enabled": True, "accessLog": True, "extraArgs": ["--max-wait=5"]},
    "networkPolicy": {"enabled": True, "clientsFrom": [{"ipBlock": {"cidr": "10.9.0.0/16"}}]},
    "monitoring": {"serviceMonitor": True, "dashboard": True, "labels": {"release": "ours"}},
}  # fmt: skip
DURABLE = {
    "agent": {"ephemeralDisks": True, "disks": [{"path": "/mnt/a/kvmesh", "sizeGiB": 800}]},
    "cacheNode": {"enabled": True, "replicas": 2, "volumeClaims": [{"sizeGiB": 100, "storageClassName": "gp3"}]},
}


def run(*command, given=None, check=True):
    ran = subprocess.run(list(map(str, command)), input=given, capture_output=True, text=True, timeout=120)
    assert not (check and ran.returncode), ran.stdout + ran.stderr
    return ran


def rendered(values):
    text = run("helm", "template", "kvmesh", CHART, "--values", "-", given=json.dumps(values)).stdout
    return {
        (manifest["kind"], manifest["metadata"]["name"]): manifest for manifest in yaml.safe_load_all(text) if manifest
    }


@pytest.mark.parametrize("values", [{}, EVERYTHING, DURABLE], ids=["defaults", "everything", "durable"])
def test_chart_passes_helm_lint(values):
    run("helm", "lint", "--strict", CHART, "--values", "-", given=json.dumps(values))


def test_static_manifests_match_rendered_chart():
    files = [
        manifest
        for name in ("kubernetes", "router")
        for manifest in yaml.safe_load_all((DEPLOY / f"{name}.yaml").read_text())
    ]
    found = {
        key: manifest
        for key, manifest in rendered({"router": {"enabled": True}}).items()
        if key[0] != "PodDisruptionBudget"
    }
    for manifest in found.values():
        del (
            manifest["metadata"]["labels"]["helm.sh/chart"],
            manifest["metadata"]["labels"]["app.kubernetes.io/managed-by"],
        )
    assert {(manifest["kind"], manifest["metadata"]["name"]): manifest for manifest in files} == found


@pytest.mark.parametrize("role", ["agent", "controller", "router"])
def test_each_workload_applies_scheduling_label_and_annotation_values(role):
    same = {
        "affinity": {"nodeAffinity": {}}, "tolerations": [{"operator": "Exists"}], "priorityClassName": "high",
        "nodeSelector": {"nvidia.com/gpu.present": "true", "pool": "a"},
    }  # fmt: skip
    env, volume, mount = {"name": "A", "value": "1"}, {"name": "ca", "emptyDir": {}}, {"name": "ca", "mountPath": "/ca"}
    own = {"enabled": True, "podLabels": {"team": "x", "app": "ignored"}, "podAnnotations": {"note": "y"}, **same}
    own |= {"extraEnv": [env], "extraVolumes": [volume], "extraVolumeMounts": [mount]}
    found = rendered({role: own, "commonLabels": {"cost": "z"}, "imagePullPolicy": "Always"})
    workload = found["DaemonSet" if role == "agent" else "Deployment", f"kvmesh-{role}"]["spec"]
    pod, metadata = workload["template"]["spec"], workload["template"]["metadata"]
    (container,) = pod["containers"]
    assert ({name: pod[name] for name in same}, container["imagePullPolicy"]) == (same, "Always")
    assert (env in container["env"], volume in pod["volumes"], mount in container["volumeMounts"]) == (True,) * 3
    labels = {"team": "x", "cost": "z", "app.kubernetes.io/component": role, **workload["selector"]["matchLabels"]}
    assert labels.items() <= metadata["labels"].items()
    name, value = ("enable-ds-eviction", "true") if role == "agent" else ("safe-to-evict-local-volumes", "state")
    assert metadata["annotations"] == {"note": "y", f"cluster-autoscaler.kubernetes.io/{name}": value}
    standard = {"app.kubernetes.io/name": "kvmesh", "app.kubernetes.io/instance": "kvmesh", "cost": "z"}
    assert all(standard.items() <= manifest["metadata"]["labels"].items() for manifest in found.values())


@pytest.mark.parametrize("values", [{}, {"zoneFromTopology": True}], ids=["defaults", "with zones"])
def test_agents_and_cache_nodes_get_a_zone_only_if_asked(values):
    found = rendered({"agent": values, "cacheNode": {"enabled": True}})
    label = {"fieldRef": {"fieldPath": "metadata.labels['topology.kubernetes.io/zone']"}}

    for name in ("kvmesh-agent", "kvmesh-cache"):
        (container,) = found["DaemonSet", name]["spec"]["template"]["spec"]["containers"]
        zones = [variable["valueFrom"] for variable in container["env"] if variable["name"] == "KVMESH_ZONE"]
        assert zones == [label] * len(values)


def test_disruption_budgets_and_network_policy_select_the_right_pods():
    found = rendered(EVERYTHING | {"agent": {"updateStrategy": {"type": "OnDelete"}}})
    assert found["DaemonSet", "kvmesh-agent"]["spec"]["updateStrategy"] == {"type": "OnDelete"}
    for name in ("kvmesh-controller", "kvmesh-router"):
        assert found["PodDisruptionBudget", name]["spec"]["selector"] == found["Deployment", name]["spec"]["selector"]
    policy = found["NetworkPolicy", "kvmesh"]["spec"]
    assert policy["podSelector"]["matchExpressions"][0]["values"] == ["kvmesh", "kvmesh-router"]
    assert {rule["ports"][0]["port"]: rule["from"] for rule in policy["ingress"]} == {
        7950: [{"podSelector": policy["podSelector"]}],
        7952: [{"podSelector": {}}],
        8000: EVERYTHING["networkPolicy"]["clientsFrom"],
    }


def test_chart_works_as_renamed_subchart(tmp_path):
    shutil.copytree(CHART, tmp_path / "charts/kvmesh", symlinks=True)
    dependencies = [{"name": "kvmesh", "version": "*", "condition": "kvmesh.enabled"}]
    chart = {"apiVersion": "v2", "name": "stack", "version": "1.0.0", "dependencies": dependencies}
    (tmp_path / "Chart.yaml").write_text(json.dumps(chart))
    values = {"kvmesh": EVERYTHING | {"enabled": True, "fullnameOverride": "cache"}}
    values["global"] = {"imageRegistry": "registry.example", "imagePullSecrets": ["pull"]}
    text = run("helm", "template", "prod", tmp_path, "--values", "-", given=json.dumps(values)).stdout
    found = [manifest for manifest in yaml.safe_load_all(text) if manifest]
    assert all(manifest["metadata"]["name"].startswith("cache") for manifest in found)
    (pod,) = (manifest["spec"]["template"]["spec"] for manifest in found if manifest["kind"] == "DaemonSet")
    assert (pod["containers"][0]["image"], pod["imagePullSecrets"]) == ("registry.example/kvmesh", [{"name": "pull"}])
    assert {"name": "KVMESH_JOIN", "value": "cache:7951"} in pod["containers"][0]["env"]


@pytest.mark.parametrize(
    "wrong", ["agent.memory=1", "agent.memoryGiB=64GiB", "agent.disks[0].path=/mnt", "logFormat=x"]
)
def test_values_schema_rejects_invalid_values(wrong):
    assert "schema" in run("helm", "template", "kvmesh", CHART, "--set", wrong, check=False).stderr


def test_chart_values_propagate_to_process_settings_and_manifests(monkeypatch):
    found = rendered(EVERYTHING)
    pods = {
        name: manifest["spec"]["template"]["spec"] for (kind, name), manifest in found.items() if kind.startswith("D")
    }
    agent, controller, router = (
        settings(monkeypatch, pods[f"kvmesh-{role}"]) for role in ("agent", "controller", "router")
    )
    assert (agent.memory_bytes, agent.huge_pages, agent.disk_write) == (1 << 40, True, "all")
    assert agent.disks == ("/mnt/disk0:800GiB", "/mnt/disk1:2000000GiB")
    assert {process.bulk for process in (agent, controller, router)} == {"clear"}
    assert (router.access_log, router.max_wait_s, controller.map_entries) == (True, 5, 25_000_000)
    assert 1024 * 1024 / 500 < agent.shutdown_s < pods["kvmesh-agent"]["terminationGracePeriodSeconds"] - 30
    limits = pods["kvmesh-agent"]["containers"][0]["resources"]["limits"]
    assert limits == {"memory": "2981Gi", "hugepages-2Mi": "1024Gi", "rdma/hca": 1}
    assert [spec["securityContext"].get("seLinuxOptions") for spec in pods.values()] == [{"type": "spc_t"}, None, None]
    assert pods["kvmesh-agent"]["containers"][0]["securityContext"]["capabilities"] == {
        "drop": ["ALL"],
        "add": ["SYS_NICE"],
    }
    assert found["PrometheusRule", "kvmesh"]["spec"] == yaml.safe_load((DEPLOY / "alerts.yaml").read_text())
    assert found["ConfigMap", "kvmesh-dashboard"]["data"]["kvmesh.json"] == (DEPLOY / "dashboard.json").read_text()
    wanted = found["ServiceMonitor", "kvmesh"]["spec"]["selector"]["matchLabels"]
    scraped = [
        manifest["spec"]["selector"]
        for manifest in found.values()
        if wanted.items() <= manifest["metadata"]["labels"].items()
    ]
    assert sorted(selector["app"] for selector in scraped) == ["kvmesh", "kvmesh-router"]


@pytest.mark.parametrize("arena_gib", [64, 128, 1024])
def test_agent_container_memory_limit_fits_the_whole_arena(arena_gib):
    pod = rendered({"agent": {"memoryGiB": arena_gib}})["DaemonSet", "kvmesh-agent"]["spec"]["template"]["spec"]
    limit, arena = int(pod["containers"][0]["resources"]["limits"]["memory"].removesuffix("Gi")) << 30, arena_gib << 30
    # The kernel's index takes 576 bytes for 64 pages, and the agent's page tables 8 bytes for each.
    used = arena + arena // 4096 * (9 + 8) + (1 << 30)
    assert prefault._spare_bytes(Memory(limit, limit - used)) > 0


@pytest.fixture
def apiserver(tmp_path, monkeypatch):
    """kube-apiserver and etcd on loopback. Helm and kubectl use it."""
    if not (shutil.which("kube-apiserver") and shutil.which("etcd")):
        pytest.skip("kube-apiserver is not installed here: make test-kubernetes")
    key = rsa.generate_private_key(65537, 2048)
    form = (serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption())
    (tmp_path / "accounts.pem").write_bytes(key.private_bytes(*form))
    (tmp_path / "tokens.csv").write_text(f"{(token := os.urandom(16).hex())},admin,admin,system:masters\n")
    store, peers, port = f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}", free_port()
    etcd = ["etcd", "--listen-client-urls", store, "--advertise-client-urls", store, "--listen-peer-urls", peers]
    etcd += ["--initial-advertise-peer-urls", peers, "--initial-cluster", f"default={peers}", "--unsafe-no-fsync"]
    server = [
        "kube-apiserver", f"--etcd-servers={store}", "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1",
        f"--secure-port={port}", "--cert-dir=certificates", "--token-auth-file=tokens.csv", "--authorization-mode=RBAC",
        "--service-account-key-file=accounts.pem", "--service-account-signing-key-file=accounts.pem",
        "--service-account-issuer=kvmesh", "--service-cluster-ip-range=10.96.0.0/24", "--endpoint-reconciler-type=none",
        "--disable-admission-plugins=ServiceAccount",
    ]  # fmt: skip
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": f"{tmp_path}/certificates/apiserver.crt"}
    config = {"clusters": [{"name": "c", "cluster": cluster}], "users": [{"name": "u", "user": {"token": token}}]}
    config |= {"contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}], "current-context": "x"}
    (tmp_path / "kubeconfig").write_text(json.dumps({"apiVersion": "v1", "kind": "Config"} | config))
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "kubeconfig"))
    monkeypatch.setenv("HOME", str(tmp_path))
    with contextlib.ExitStack() as stack:
        log = stack.enter_context((tmp_path / "servers.log").open("w"))
        for command in (etcd, server):
            stack.callback(stack.enter_context(subprocess.Popen(command, cwd=tmp_path, stdout=log, stderr=log)).kill)
        wait_until(lambda: run("kubectl", "get", "--raw", "/readyz", check=False).stdout == "ok", 120, "it is ready")
        yield


def custom_resource(kind):
    """A minimal CustomResourceDefinition for a kind of the Prometheus Operator."""
    names = {"kind": kind, "plural": f"{kind.lower()}s"}
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {"group": "monitoring.coreos.com", "scope": "Namespaced", "names": names}
    return {
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{names['plural']}.monitoring.coreos.com"},
        "spec": spec | {"versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}]},
    }  # fmt: skip


@pytest.mark.timeout(600)
def test_chart_installs_upgrades_and_uninstalls(apiserver, tmp_path):
    def create(document, *flags, check=True):
        return run("kubectl", "create", "--filename", "-", *flags, given=json.dumps(document), check=check)

    def names():
        kinds = "daemonsets,deployments,services,servicemonitors,prometheusrules,configmaps"
        return run("kubectl", "get", kinds, "--namespace", "gpu", "--output", "name").stdout.split()

    def admits(level, spec):
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": level}, "spec": spec}
        ran = create(pod, "--dry-run=server", check=False)
        assert not ran.returncode or "violates PodSecurity" in ran.stderr, ran.stderr
        return not ran.returncode

    for kind in ("ServiceMonitor", "PrometheusRule"):
        create(custom_resource(kind))
    for level in ("restricted", "privileged"):
        metadata = {"name": level, "labels": {"pod-security.kubernetes.io/enforce": level}}
        create({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
    released = old.extract(tmp_path / "released", "deploy") / "deploy/helm"
    run(
        "helm",
        "install",
        "earlier",
        released,
        "--namespace",
        "old",
        "--create-namespace",
        "--set",
        "router.enabled=true",
    )
    for flag in ("--reuse-values", "--reset-then-reuse-values"):  # selectors are immutable
        run("helm", "upgrade", "earlier", CHART, "--namespace", "old", flag)
    notes = run("helm", "install", "kvmesh", CHART, "--namespace", "gpu", "--create-namespace").stdout
    assert len(names()) == 3
    run("helm", "upgrade", "kvmesh", CHART, "--namespace", "gpu", "--values", "-", given=json.dumps(EVERYTHING))
    assert len(names()) == 9
    workloads = json.loads(
        run("kubectl", "get", "daemonsets,deployments", "--namespace", "gpu", "--output", "json").stdout
    )
    pods = {workload["metadata"]["name"]: workload["spec"]["template"]["spec"] for workload in workloads["items"]}
    assert {name for name, pod in pods.items() if admits("restricted", pod)} == {"kvmesh-controller", "kvmesh-router"}
    engine = yaml.safe_load(notes[notes.index("  spec:") : notes.index("Agents and engines")])["spec"]
    transfer = json.loads(engine["containers"][0]["args"][1].replace("$(POD_IP)", "10.1.0.5"))
    assert identity.settings(transfer["kv_connector_extra_config"]) == {"engine_url": "http://10.1.0.5:8000"}
    engine["containers"][0]["image"] = "vllm"
    assert (admits("privileged", engine), admits("privileged", pods["kvmesh-agent"])) == (True, True)
    run("helm", "upgrade", "kvmesh", CHART, "--namespace", "gpu", "--values", "-", given=json.dumps(DURABLE))
    assert run("kubectl", "get", "statefulsets", "--namespace", "gpu", "--output", "name").stdout.endswith("-cache\n")
    cache = rendered({"cacheNode": {"enabled": True}})["DaemonSet", "kvmesh-cache"]
    assert admits("restricted", cache["spec"]["template"]["spec"])
    run("helm", "uninstall", "kvmesh", "--namespace", "gpu")
    assert names() == []
    run(
        "kubectl",
        "apply",
        "--validate=strict",
        *(f"--filename={DEPLOY / name}.yaml" for name in ("kubernetes", "router")),
    )


@pytest.mark.parametrize(("size", "resource"), [("512Mi", "hugepages-512Mi"), (None, "hugepages-2Mi")])
def test_huge_page_size_is_a_value_that_reused_values_may_lack(size, resource):
    found = rendered(EVERYTHING | {"agent": {"hugePages": True, "hugePageSize": size}})
    [container] = found["DaemonSet", "kvmesh-agent"]["spec"]["template"]["spec"]["containers"]
    assert container["resources"]["limits"] == {"memory": "68Gi", resource: "64Gi"}


def test_cache_nodes_inherit_agent_values_except_size_and_node_selector():
    values = EVERYTHING | {"cacheNode": {"enabled": True, "hugePages": False, "extraArgs": ["--quota=a=10%"]}}
    found = rendered(values)
    assert found["DaemonSet", "kvmesh-agent"] == rendered(EVERYTHING)["DaemonSet", "kvmesh-agent"]
    cache = found["DaemonSet", "kvmesh-cache"]["spec"]
    pod = cache["template"]["spec"]
    container = pod["containers"][0]
    assert container["args"] == ["agent", "--cache-node", "--nixl-devices=mlx5_0:1,mlx5_1:1", "--quota=a=10%"]
    assert {"name": "KVMESH_MEMORY", "value": "256GiB"} in container["env"]
    assert {"name": "KVMESH_NAME", "value": "$(NODE_NAME)-cache"} in container["env"]
    assert (pod["nodeSelector"], pod["hostNetwork"]) == ({"kvmesh/cache-node": "true"}, True)
    assert cache["selector"]["matchLabels"] == {"app": "kvmesh", "role": "cache"}
    assert not any("hostPath" in volume for volume in pod["volumes"])


def test_cache_nodes_with_volume_claims_are_a_stateful_set():
    found = rendered(DURABLE)
    assert ("DaemonSet", "kvmesh-cache") not in found
    workload = found["StatefulSet", "kvmesh-cache"]["spec"]
    pod = workload["template"]["spec"]
    (claim,), (container,) = workload["volumeClaimTemplates"], pod["containers"]

    assert (workload["replicas"], workload["serviceName"]) == (2, "kvmesh")
    assert (claim["spec"]["storageClassName"], claim["spec"]["resources"]) == (
        "gp3",
        {"requests": {"storage": "100Gi"}},
    )
    assert container["args"] == ["agent", "--cache-node", "--disk=/mnt/disk0:92160MiB"]
    assert {"name": "KVMESH_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}} in container["env"]
    assert {"name": claim["metadata"]["name"], "mountPath": "/mnt/disk0"} in container["volumeMounts"]
    assert "initContainers" not in pod
    assert found["PodDisruptionBudget", "kvmesh-cache"]["spec"]["selector"] == workload["selector"]
    assert not any("hostPath" in volume for volume in pod["volumes"])

    (agent,) = found["DaemonSet", "kvmesh-agent"]["spec"]["template"]["spec"]["containers"]
    assert "--ephemeral-disks" in agent["args"]


def test_cache_node_with_host_disks_gets_them_from_an_init_container():
    found = rendered({"cacheNode": {"enabled": True, "disks": DURABLE["agent"]["disks"]}})
    (init,) = found["DaemonSet", "kvmesh-cache"]["spec"]["template"]["spec"]["initContainers"]
    assert init["command"][-1].endswith(" /mnt/disk0\n")
    assert ("PodDisruptionBudget", "kvmesh-cache") not in found


def test_shared_disk_is_a_slot_on_a_claim_that_the_init_container_leaves_alone(monkeypatch):
    found = rendered({"agent": {"sharedDisk": {"claimName": "kv", "sizeGiB": 2000}}, "cacheNode": {"enabled": True}})
    pod = found["DaemonSet", "kvmesh-agent"]["spec"]["template"]["spec"]

    assert settings(monkeypatch, pod).disks == ("/mnt/shared/{slot}:2000GiB",)
    assert {"name": "shared-disk", "persistentVolumeClaim": {"claimName": "kv"}} in pod["volumes"]
    assert "shared" not in json.dumps([pod["initContainers"], found["DaemonSet", "kvmesh-cache"]])


@pytest.mark.parametrize(
    ("agent", "said"),
    [
        ({"sharedDisk": {"claimName": "kv"}}, "sizeGiB"),
        ({"sharedDisk": {"claimName": "kv", "sizeGiB": 1}, "ephemeralDisks": True}, "excludes"),
        ({"sharedDisk": {"claimName": "kv", "sizeGiB": 1}, "disks": DURABLE["agent"]["disks"]}, "excludes"),
    ],
)
def test_shared_disk_that_cannot_work_is_refused(agent, said):
    given = json.dumps({"agent": agent})
    assert said in run("helm", "template", "kvmesh", CHART, "--values", "-", given=given, check=False).stderr


@pytest.mark.parametrize(
    ("agent", "limit"),
    [
        ({}, "133Gi"),
        ({"extraMemoryGiB": None}, "133Gi"),
        ({"extraMemoryGiB": 3}, "136Gi"),
        ({"disks": [{"path": f"/mnt/{name}/kv", "sizeGiB": 3725} for name in "ab"]}, "140Gi"),
        ({"sharedDisk": {"claimName": "kv", "sizeGiB": 7450}}, "140Gi"),
    ],
)
def test_memory_limit_allows_for_disks_and_can_be_raised(agent, limit):
    found = rendered({"agent": {"memoryGiB": 128} | agent})
    [container] = found["DaemonSet", "kvmesh-agent"]["spec"]["template"]["spec"]["containers"]
    assert container["resources"]["limits"]["memory"] == container["resources"]["requests"]["memory"] == limit


def test_memory_limit_allows_for_huge_pages_and_the_request_does_not_count_them_twice():
    found = rendered({"agent": {"memoryGiB": 128, "hugePages": True}})
    [container] = found["DaemonSet", "kvmesh-agent"]["spec"]["template"]["spec"]["containers"]
    assert [container["resources"][kind]["memory"] for kind in ("requests", "limits")] == ["4Gi", "132Gi"]


def test_all_pods_get_the_service_account():
    found = rendered(DURABLE | {"serviceAccountName": "ours", "router": {"enabled": True}})
    pods = [item["spec"]["template"]["spec"] for item in found.values() if "template" in item["spec"]]
    assert [pod["serviceAccountName"] for pod in pods] == ["ours"] * 4


def test_default_index_sizes_fit_eight_large_hosts():
    """Eight hosts with 256 GiB of memory and 2 TB of disk, at 2 MB for one of SGLang's pages."""
    host_chunks = (256 * 2**30 + 2e12) / 2e6
    values = yaml.safe_load((CHART / "values.yaml").read_text())

    assert 7 * host_chunks < 0.98 * MAP_ENTRIES_MAX
    assert 8 * host_chunks < 0.98 * values["controller"]["mapEntries"]


@pytest.mark.parametrize("values", [EVERYTHING, DURABLE], ids=["everything", "durable"])
def test_cluster_autoscaler_may_remove_nodes_and_signals_their_agents(values):
    """The autoscaler's rules are in cluster-autoscaler/FAQ.md of kubernetes/autoscaler."""
    prefix = "cluster-autoscaler.kubernetes.io/"
    workloads = [made for (kind, _), made in rendered(values).items() if kind.endswith(("Set", "Deployment"))]
    engines = [yaml.safe_load((DEPLOY / name).read_text()) for name in ("engine-pod.yaml", "sglang-pod.yaml")]

    def is_local(volume):
        return "hostPath" in volume or ("emptyDir" in volume and volume["emptyDir"].get("medium") != "Memory")

    for made in (*workloads, *engines):
        pod = made["spec"].get("template", made)
        annotations = pod["metadata"]["annotations"]
        if made["kind"] == "DaemonSet":
            assert annotations[prefix + "enable-ds-eviction"] == "true"
        else:
            local = {volume["name"] for volume in pod["spec"]["volumes"] if is_local(volume)}
            assert set(annotations[prefix + "safe-to-evict-local-volumes"].split(",")) == local
