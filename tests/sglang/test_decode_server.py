"""A real decode server that offloads its responses. SGLang's fake transfer backend stands in for the prefill server."""

import json

import pytest

import kvmesh
from tests.sglang.purges import stored
from tests.sglang.servers import BACKEND, PAGE, SGLang, save_model, text
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

FLAGS = [
    "--disaggregation-mode=decode", "--disaggregation-transfer-backend=fake", "--skip-server-warmup",
    "--disaggregation-decode-enable-offload-kvcache", "--hicache-storage-backend=dynamic",
]  # fmt: skip


def respond(server, label, room):
    sampling = {"max_new_tokens": 4 * PAGE, "ignore_eos": True, "custom_params": {"kvmesh": {"label": label}}}
    bootstrap = {"bootstrap_host": "127.0.0.1", "bootstrap_room": room}
    server.call("/generate", input_ids=text(PAGE + 8), sampling_params=sampling, **bootstrap)


def test_purge_by_label_deletes_the_pages_of_a_response(tmp_path):
    with Cluster(tmp_path) as cluster:
        agent = cluster.agent("a", memory="256MiB")
        config = ["--hicache-storage-backend-extra-config", json.dumps(BACKEND | {"socket": str(agent.socket)})]
        server = SGLang("decode", tmp_path, save_model(tmp_path / "model", 0), flags=FLAGS + config)
        try:
            server.wait_ready()
            with kvmesh.connect(agent.socket) as mesh:
                wait_until(mesh.models, 60, "it has read its weights")
                for room, label in enumerate(["leaves", "stays"], 1):
                    respond(server, label, room)
                wait_until(lambda: stored(mesh) == 8, 120, "both responses are saved")

                result = mesh.purge(label="leaves")
                assert (result["complete"], result["chunks"], stored(mesh)) == (True, 4, 4)

                respond(server, "leaves", 3)
                wait_until(lambda: stored(mesh) == 8, 60, "a new response is saved")
        finally:
            server.stop()
    assert "internal error" not in server.log
