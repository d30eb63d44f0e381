"""The shipped files and the examples do what the manual prescribes."""

import re
import shlex

import pytest

from kvmesh.cli.launch.engines import engine_command
from kvmesh.config.settings import parse_size
from tests.deploy.support import DEPLOY, ROOT, environment_of, settings_of

yaml = pytest.importorskip("yaml", reason="PyYAML is not installed: run `make setup`")
SERVICES = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
MODELS = "/root/.cache/huggingface"


def pod_of(name):
    """The engine pod in a file of deploy/. Optional lines of the chart's notes are left out."""
    text = (DEPLOY / name).read_text()
    if name.endswith("NOTES.txt"):
        text = text[text.index("  metadata:") : text.index("Agents and engines")]
        text = re.sub(r"\s*\{\{- (with|if) .*?\{\{- end \}\}", "", text, flags=re.DOTALL)
    return yaml.safe_load(text.replace("{{ $name }}", "kvmesh"))


def shutdown_timeout_s(command):
    """The command's ``--shutdown-timeout``. With less than 10 s, a late request can hang (docs/deployment.md)."""
    (seconds,) = map(int, re.findall(r"--shutdown-timeout[ =](\d+)", command))
    assert seconds >= 10
    return seconds


def grace_s(service):
    return int(service["stop_grace_period"].removesuffix("s"))


@pytest.mark.parametrize("name", ["engine-pod.yaml", "sglang-pod.yaml", "helm/templates/NOTES.txt"])
def test_engine_pod_keeps_its_state_on_the_node_and_lets_the_node_scale_down(name):
    pod = pod_of(name)
    (container,) = pod["spec"]["containers"]
    on_host = {volume["name"] for volume in pod["spec"]["volumes"] if "hostPath" in volume}
    kept = {mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] in on_host}
    environment = {variable["name"]: variable.get("value") for variable in container["env"]}
    assert environment["XDG_STATE_HOME"] in kept
    assert MODELS in kept or "image" not in container, "digests are valid only for the same files"

    evictable = pod["metadata"]["annotations"]["cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"]
    assert set(evictable.split(",")) == on_host


@pytest.mark.parametrize("name", ["engine-pod.yaml", "helm/templates/NOTES.txt"])
def test_vllm_pod_has_time_to_finish_its_requests(name):
    spec = pod_of(name)["spec"]
    (container,) = spec["containers"]
    _, sleep_s = container["lifecycle"]["preStop"]["exec"]["command"]
    assert int(sleep_s) + shutdown_timeout_s(" ".join(container["args"])) < spec["terminationGracePeriodSeconds"]


@pytest.mark.parametrize("name", ["engine-1", "engine-2"])
def test_compose_engine_keeps_its_state_and_has_time_to_finish_its_requests(name):
    engine = SERVICES[name]
    kept = {volume.partition(":")[2] for volume in engine["volumes"]}
    assert {engine["environment"]["XDG_STATE_HOME"], MODELS} <= kept
    assert shutdown_timeout_s(" ".join(engine["entrypoint"])) < grace_s(engine)


def test_compose_router_keeps_its_port(monkeypatch):
    assert settings_of(monkeypatch, shlex.split(SERVICES["router"]["command"]), environment_of("image")).port == 8000


@pytest.mark.parametrize("name", ["agent", "router"])
def test_compose_waits_for_a_node_to_shut_down(name, monkeypatch):
    settings = settings_of(monkeypatch, shlex.split(SERVICES[name]["command"]), environment_of("image"))
    assert settings.shutdown_s < grace_s(SERVICES[name])


def test_vllm_commands_have_a_shutdown_timeout():
    commands = re.findall(r"^vllm serve .*", (ROOT / "docs/vllm.md").read_text(), re.MULTILINE)
    commands.append(shlex.join(engine_command(["vllm", "serve", "MODEL"]).words("0.0.0.0")))
    assert [shutdown_timeout_s(command) for command in commands]


@pytest.mark.parametrize(
    ("path", "gpus", "gpu"),
    [
        ("docs/deployment.md", 1, "80 GB"),
        ("deploy/compose.yaml", 2, "48 GB"),
        ("deploy/kubernetes.yaml", 1, "48 GB"),
        ("deploy/kvmesh.toml", 1, "48 GB"),
        ("examples/disaggregate.sh", 2, "48 GB"),
    ],
)
def test_example_names_its_gpus_and_has_twice_their_cache(path, gpus, gpu):
    (cache_gib,) = re.findall(rf"\| one of {gpu} \|.*?\| (\d+) GiB", (ROOT / "docs/vllm.md").read_text())
    text = (ROOT / path).read_text()
    sizes = re.findall(r'(?:--memory |memory = "|MEMORY:-|MEMORY, value: )(\d+[GT]iB)', text)
    assert f"of {gpu}" in text
    assert min(map(parse_size, sizes)) >= 2 * gpus * parse_size(f"{cache_gib}GiB")
