"""The router knows what each route of the supported releases does, and what it relies on in them."""

import ast
import re

import pytest

from kvmesh.router.requests import paths
from tests.mesh.engines.engine_source import every_release

pytestmark = pytest.mark.slow  # they read the engines' source

DECORATORS = ("get", "post", "put", "patch", "delete", "head", "options", "api_route", "route", "websocket")
ADDERS = ("add_api_route", "add_route", "add_api_websocket_route", "add_websocket_route")
OTHER_SERVERS = (
    "multimodal_gen/",  # diffusion models have no KV cache
    "srt/disaggregation/encoder/",
    "srt/distributed/gated_launch.py",
    "srt/entrypoints/engine_info_bootstrap_server.py",
    "entrypoints/launchers/dp_supervisor.py",
)
"""They listen on ports of their own, which are no engine's URL."""
COMPUTED = ("_ollama_root_route", "app.swagger_ui_oauth2_redirect_url", "route.path")
"""Two GETs of static pages, and the copies of other routes with which vLLM refuses them."""


def registrations(module):
    for node in ast.walk(module):
        for call in getattr(node, "decorator_list", ()):
            if isinstance(call, ast.Call) and getattr(call.func, "attr", "") in DECORATORS:
                yield call
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ADDERS:
            yield node


def path_in(call):
    """A route's path, with a value for each parameter; its source if it is computed."""
    [path] = call.args[:1] or [keyword.value for keyword in call.keywords if keyword.arg == "path"]
    if ast.unparse(path).startswith("os.environ.get("):
        path = path.args[1]
    return re.sub(r"\{.*?\}", "x", path.value) if isinstance(path, ast.Constant) else ast.unparse(path)


def texts_with_routes(release):
    return [
        text
        for path, text in release.texts.items()
        if re.search("fastapi|starlette", text) and not str(path).startswith(OTHER_SERVERS)
    ]


@every_release("vllm", "sglang")
def test_every_route_is_classified(release):
    texts = texts_with_routes(release)
    routes = {path_in(call) for text in texts for call in registrations(ast.parse(text))}

    assert len(routes) > 50
    assert not any(re.search(r"(APIRouter|include_router)\([^)]*prefix=", text) for text in texts)
    unknown = sorted(path for path in routes - set(COMPUTED) if not paths.is_known(paths.normalized(path)))
    assert unknown == [], "add them to mesh/router/requests/paths.py"


@every_release("vllm")
def test_tokenize_loads_an_adapter_on_demand(release):
    assert "await self._check_model(request)" in (release.folder / "entrypoints/serve/tokenize/serving.py").read_text()
    assert "self.models.resolve_lora(request.model)" in "".join(texts_with_routes(release))


@every_release("vllm")
def test_health_fails_with_a_dead_core(release):
    health = (release.folder / "entrypoints/serve/instrumentator/health.py").read_text()
    assert re.search(r"except EngineDeadError:\s+return Response\(status_code=503\)", health)


def test_no_path_is_of_two_kinds():
    kinds = (
        paths.INFERENCE,
        paths.HARMLESS,
        paths.CHANGES,
        paths.QUESTIONS,
        paths.LOADS_ADAPTER,
        paths.UNLOADS_ADAPTER,
    )
    assert sum(map(len, kinds)) == len(set().union(*kinds))
