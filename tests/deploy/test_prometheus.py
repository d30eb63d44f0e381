"""The alert rules and the dashboard, checked with promtool and against a Prometheus that scrapes a real cluster."""

from __future__ import annotations

import json
import math
import re
import shutil
import subprocess
import threading
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

import kvmesh
from tests.deploy.support import DEPLOY, ROOT
from tests.support.chunks import SPACE, chain_of, put
from tests.support.cluster import Cluster
from tests.support.http_errors import ignoring_failure
from tests.support.ports import free_port
from tests.support.waiting import wait_until

yaml = pytest.importorskip("yaml", reason="PyYAML is not installed: run `make setup`")
pytestmark = pytest.mark.skipif(shutil.which("promtool") is None, reason="Debian's prometheus is not installed")
RULES = [rule for group in yaml.safe_load((DEPLOY / "alerts.yaml").read_text())["groups"] for rule in group["rules"]]
SERIES = re.compile(r"\b(?:kvmesh_\w+|up)(?:\{[^}]*\})?")


def promtool(*arguments: str | Path) -> None:
    """Run promtool, and assert that it succeeds."""
    ran = subprocess.run(["promtool", *arguments], capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_prometheus_config_and_rules_are_valid(tmp_path: Path) -> None:
    (tmp_path / "kvmesh-token").write_text("the file that prometheus.yaml names")
    for name in ("prometheus.yaml", "alerts.yaml"):
        shutil.copy(DEPLOY / name, tmp_path)
    promtool("check", "config", tmp_path / "prometheus.yaml")  # also checks the rule files


@pytest.mark.long  # hours of virtual time
def test_alert_rules_pass_promtool_unit_tests() -> None:
    promtool("test", "rules", Path(__file__).parent / "alerts_test.yaml")


def test_monitoring_docs_list_every_alert() -> None:
    manual = (ROOT / "docs/monitoring.md").read_text()
    assert re.findall(r"^\| `(Kvmesh\w+)", manual, re.MULTILINE) == [rule["alert"] for rule in RULES]


@contextmanager
def scraping(folder: Path, targets: list[str]) -> Iterator[str]:
    """Run Prometheus with the configuration in deploy/, scraping `targets`. Yield its query URL."""
    settings = yaml.safe_load((DEPLOY / "prometheus.yaml").read_text())
    (job,) = settings["scrape_configs"]
    del job["dns_sd_configs"]
    job |= {"static_configs": [{"targets": targets}], "scrape_interval": "3s", "scrape_timeout": "3s"}
    (folder / "prometheus.yaml").write_text(yaml.safe_dump(settings))
    shutil.copy(DEPLOY / "alerts.yaml", folder)
    address = f"127.0.0.1:{free_port()}"
    flags = ("--config.file=prometheus.yaml", "--storage.tsdb.path=data", f"--web.listen-address={address}")
    with (folder / "prometheus.log").open("w") as log:
        process = subprocess.Popen(["prometheus", *flags], cwd=folder, stdout=log, stderr=log)
    try:
        yield f"http://{address}/api/v1/query?query="
    finally:
        process.kill()
        process.wait()


class EngineHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.mark.cluster
@pytest.mark.slow  # four nodes, and a Prometheus that needs some scrapes
def test_every_dashboard_query_and_alert_series_returns_data(tmp_path: Path) -> None:
    for name in ("torch", "safetensors"):  # the container image lacks these packages too
        (tmp_path / f"{name}.py").write_text("raise ImportError")
    key, chain = tmp_path / "cluster.key", chain_of(SPACE, 3)
    with Cluster(tmp_path, {"PYTHONPATH": str(tmp_path)}) as cluster, ExitStack() as cleanup:
        assert cluster.command("keygen", str(key)).returncode == 0
        (tmp_path / "kvmesh-token").write_text(cluster.command("keygen", "--token", str(key)).stdout)
        flags = ("--key-file", str(key), "--http-port", "0")
        nodes = [cluster.controller("c", flags=flags)]
        for name, more in (("a", ()), ("b", ("--cache-node", "--disk", f"{tmp_path}:1MiB"))):
            nodes.append(cluster.agent(name, join=[nodes[0].gossip_address], flags=flags + more))
        engine = ThreadingHTTPServer(("127.0.0.1", 0), EngineHandler)
        threading.Thread(target=engine.serve_forever, kwargs={"poll_interval": 0.05}).start()
        cleanup.callback(engine.server_close)
        cleanup.callback(engine.shutdown)
        backend = ("--port", "0", "--backend", f"a=http://127.0.0.1:{engine.server_port}")
        nodes.append(cluster.router("r", join=[nodes[0].gossip_address], flags=flags + backend))
        with (
            scraping(tmp_path, [node.ready["http_address"] for node in nodes]) as url,
            kvmesh.connect(nodes[1].socket) as mesh,
        ):

            def values(query: str) -> list[float]:
                found = []  # while Prometheus is still starting
                with ignoring_failure(), urllib.request.urlopen(url + urllib.parse.quote(query)) as answer:
                    found = [float(series["value"][1]) for series in json.load(answer)["data"]["result"]]
                return [] if any(map(math.isnan, found)) else found

            wait_until(lambda: values('up{job="kvmesh"}') == [1, 1, 1, 1], 30, "all nodes are scraped")
            put(mesh, SPACE, chain[:2])
            with mesh.get(SPACE, chain, deadline_s=1) as hit:
                assert hit.count == 2
            mesh.report_request(SPACE, [chain], prompt_tokens=3 * SPACE.chunk_tokens, engine_tokens=SPACE.chunk_tokens)
            stream = b'{"prompt": [1], "stream": true}'
            urllib.request.urlopen(f"http://{nodes[-1].ready['proxy_address']}/v1/completions", stream).close()
            panels = json.loads((DEPLOY / "dashboard.json").read_text())["panels"]
            queries = [re.sub(r"\$__\w+", "1m", target["expr"]) for panel in panels for target in panel["targets"]]
            for query in [*queries, *(series for rule in RULES for series in SERIES.findall(rule["expr"]))]:
                wait_until(lambda query=query: values(query), 30, f"there is data for {query}")
