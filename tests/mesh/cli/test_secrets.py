"""No error prints a secret, wherever a user has put it by mistake."""

import json

import pytest
from aiohttp import web

from kvmesh.base.errors import CallerError
from kvmesh.client.engine_api import Engine
from kvmesh.config.settings import parse_url
from kvmesh.discovery.gossip.wire.keyring import key_to_text
from kvmesh.node.web.guard import token
from kvmesh.transport.access import ReadOnlyKey
from tests.support.agents import LocalAgents
from tests.support.engine import StubEngine

KEY = bytes(range(100, 132))
SECRETS = {
    "key": key_to_text(KEY),
    "key of 24 bytes": key_to_text(KEY[:24]),
    "key of 16 bytes": key_to_text(KEY[:16]),
    "read-only key": ReadOnlyKey.of(KEY).to_text(),
    "token": token(KEY),
}
EACH_SECRET = pytest.mark.parametrize("secret", SECRETS.values(), ids=SECRETS)
API_KEY = "sk-made-up"
SPACE = {"model": "m", "revision": "1", "dtype": "float32", "layers": 1, "kv_heads": 1, "head_dim": 4}


@pytest.fixture
def lab(tmp_path):
    with LocalAgents(tmp_path) as agents:
        engine = StubEngine("a")
        engine.key = API_KEY
        agents.run(engine.__aenter__())
        agents.start("a")
        yield engine
        agents.run(engine.stop())


@EACH_SECRET
@pytest.mark.parametrize(
    "command",
    [
        "keygen --token", "keygen --reader", "keys", "keys list", "keys install - ", "agent --join", "agent --config",
        "nodes --controller 127.0.0.1:1 --key-file", "controller --key-file", "locate --key x --key",
    ],
)  # fmt: skip
def test_secret_in_place_of_another_argument_is_not_printed(cli, command, secret):
    ran = cli(*command.split(), secret)

    assert ran.code == 2
    assert secret[-16:] not in ran.out + ran.err


@EACH_SECRET
@pytest.mark.parametrize("command", ["agent --config", "breaks", "replay --nodes=1", "keygen --token"])
def test_file_with_a_secret_in_place_of_another_file_is_not_printed(cli, tmp_path, command, secret):
    path = tmp_path / "secret"
    path.write_text(f"{secret} x\n")
    path.chmod(0o600)
    ran = cli(*command.split(), path)

    assert ran.code
    assert secret[-16:] not in ran.out + ran.err


@pytest.mark.parametrize(
    "url",
    [
        "http://me:hunter2@host:8000", "http://me:hun/ter2@host", "http://me:hunter2,x@host", "me:hunter2@host:80",
        "http://hunter2@host", "http://host/v1?api_key=hunter2",
    ],
)  # fmt: skip
@pytest.mark.parametrize(
    "command",
    ["agent --engine=", "agent --engine-events=", "router --backend=", "router --backend=a=", "nodes --controller="],
)
def test_password_in_a_url_is_not_printed(cli, command, url):
    ran = cli(*(command + url).split())
    with pytest.raises(CallerError) as raised:
        parse_url(url, flag="engine_url")

    assert ran.code == 2
    assert not [part for part in ("hun", "ter2") if part in ran.err + str(raised.value)]


@pytest.mark.parametrize("line", ['quota = ["hunter2=10%", 5]', "quota = {hunter2 = 10}", 'key-file = ["hunter2"]'])
def test_setting_of_the_wrong_type_is_not_printed(cli, tmp_path, line):
    (tmp_path / "kvmesh.toml").write_text(line)
    ran = cli("agent", "--config", tmp_path / "kvmesh.toml")

    assert (ran.code, "must be" in ran.err, "hunter2" in ran.err) == (2, True, False)


@pytest.mark.parametrize("form", ["{}\r", "{}\n", " {}\r\n", "\ufeff{}"])
def test_api_key_from_a_file_works(lab, form):
    assert Engine(lab.url, form.format(API_KEY)).models()


@pytest.mark.parametrize("form", ["{}\nsecond line", "{}\u2019", "{}\x1b"])
@pytest.mark.parametrize("command", ["warm", "explain"])
def test_invalid_api_key_is_refused_by_name(cli, lab, tmp_path, monkeypatch, command, form):
    monkeypatch.setenv("KVMESH_ENGINE_API_KEY", form.format(API_KEY))
    request = tmp_path / "request.json"
    request.write_text(json.dumps({"model": "m", "messages": [{"role": "user", "content": "Hi"}]}))
    (tmp_path / "space.json").write_text(json.dumps(SPACE))
    inputs = [request] if command == "warm" else ["--request", request, "--space", tmp_path / "space.json"]
    ran = cli(command, *inputs, "--engine", lab.url, "--agent", tmp_path / "a.sock")

    assert (ran.code, "KVMESH_ENGINE_API_KEY" in ran.err, API_KEY in ran.err) == (2, True, False)


def test_api_key_that_an_engine_quotes_is_not_passed_on(lab):
    lab.handler = lambda *_: web.json_response({"error": {"message": f"{API_KEY} has expired"}}, status=403)

    with pytest.raises(CallerError, match=r"\*\*\* has expired"):
        Engine(lab.url, API_KEY).models()


def test_api_key_does_not_follow_a_redirect(lab):
    lab.key = ""
    lab.handler = lambda *_: (
        web.Response(status=302, headers={"Location": "/x"}) if len(lab.asked) == 1 else web.Response()
    )
    Engine(lab.url, API_KEY).ask("/v1/models")

    assert ["Authorization" in headers for _, _, headers in lab.asked] == [True, False]
