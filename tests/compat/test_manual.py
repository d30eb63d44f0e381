"""What the last release's manual shows still works. That manual is read from git, so nothing has to be recorded.

To remove a name or change a default, list it in `CHANGED` or `NEW_DEFAULTS`, and give the upgrade step in CHANGELOG.md.
"""

import inspect
import os
import re
import subprocess
import sys
from importlib import import_module

import pytest
import typer

from kvmesh.cli.app import app
from tests.compat import old
from tests.support.cluster import Cluster
from tests.support.probes import get_json
from tests.support.waiting import wait_until

CHANGED = {
    "--no-second-copies",
    "KVMESH_NO_SECOND_COPIES",
    "bytes_a_day",
    "fixed_weights",
    "free_share",
    "idle",
    "second_copies",
    "second_copies_held_bytes",
    "second_copy_bytes",
}
NEW_DEFAULTS = {
    "--config",
    "--key-file",
    "--output-token-ms",
    "--port",
    "--prefill",
    "--prefill-halves-at",
    "--transports",
}
CLI = typer.main.get_command(app)


@pytest.fixture(scope="module")
def manual(tmp_path_factory):
    return old.extract(tmp_path_factory.mktemp("manual"), "README.md", "docs", "examples")


def assert_kept(names, is_kept):
    """`names`: tuples that begin with the name. There must be some, or the manual's layout has changed."""
    names = list(names)
    assert names
    assert [name for name in names if name[0] not in CHANGED and not is_kept(*name)] == []


def sections(page, heading):
    """The title and text of each section whose heading matches."""
    return re.findall(rf"^{heading}\n((?:(?!#+ ).*\n)*)", page.read_text(), re.MULTILINE)


def code_blocks(manual, language=r"\w*"):
    for page in (manual / "README.md", *sorted(manual.glob("docs/*.md"))):
        for kind, block in re.findall(r"^ *```(\w*)\n(.*?)^ *```", page.read_text(), re.MULTILINE | re.DOTALL):
            if re.fullmatch(language, kind):
                yield block.replace("\\\n", "")


def first_column(page):
    return re.findall(r"^\| `(\w+)`", page.read_text(), re.MULTILINE)


def sources(folder):
    return "".join(path.read_text() for path in (old.ROOT / folder).rglob("*.py"))


def options_of(words):
    command = CLI
    for word in words:
        command = getattr(command, "commands", {}).get(word, command)
    return {name: option for option in command.params for name in (*option.opts, *option.secondary_opts)}


def flag_rows(page):
    """The default and the variable in each row of the reference, by flag and section."""
    rows = {}
    for title, section in sections(page, "## (.+)"):
        for flag, cells in re.findall(r"^\| `(--[a-z-]+)[^`]*`.*? \| (.*) \|$", section, re.MULTILINE):
            default, *variable = cells.split(" | ")[1:] or [""]
            rows[flag, title] = {"default": default, "variable": variable}
    return rows


def test_changelog_names_what_has_changed():
    news = (old.ROOT / "CHANGELOG.md").read_text().partition(f"\n## {old.LAST_VERSION}")[0]
    assert {name for name in CHANGED | NEW_DEFAULTS if f"`{name}`" not in news} == set()


def test_each_command_has_its_flags(manual):
    flags = []
    for title, section in sections(manual / "docs/cli.md", "## kvmesh (.+)"):
        for row in re.findall(r"^\| `(--[^`]*)`|^(\[Common flags.*)", section, re.MULTILINE):
            flags += [(flag, title) for flag in re.findall(r"--[a-z-]+", "".join(row))]

    assert_kept(flags, lambda flag, title: flag in options_of(title.split()))


def test_flags_have_their_defaults_and_variables(manual):
    """``make check`` keeps today's page equal to the code. A flag with a variable is also a name in the TOML file."""
    released = flag_rows(manual / "docs/cli.md")
    today = flag_rows(old.ROOT / "docs/cli.md")
    today |= {(flag, title): today.get((flag, "Common flags")) for flag, title in released.keys() - today.keys()}

    assert_kept(released, lambda *row: today[row]["variable"] == released[row]["variable"])
    assert_kept(released, lambda *row: today[row]["default"] == released[row]["default"] or row[0] in NEW_DEFAULTS)


def test_command_lines_have_known_commands_and_flags(manual):
    lines = re.findall(r"^ *(?:\$ )?kvmesh ([a-z][^|&#>\n]*)", "".join(code_blocks(manual)), re.MULTILINE)
    commands = [line.split() for line in lines]
    flags = [(word.partition("=")[0], words) for words in commands for word in words if word.startswith("--")]

    assert_kept(commands, lambda command, *_: command in CLI.commands)
    assert_kept(flags, lambda flag, words: flag in options_of(words[:2]))


def test_python_names_exist_with_their_parameters(manual):
    found = {}
    parameters = []
    for title, section in sections(manual / "docs/python-api.md", r"#{2,3} (?!kvmesh\.aio$)(\S+\.\S+)"):
        owner, _, name = title.rpartition(".")
        found[title] = found[name] = getattr(found.get(owner) or import_module(owner), name, None)

        signature = re.search(r"```python\n(.*?)```", section, re.DOTALL)
        if signature and found[title]:
            parameters += [(parameter, title) for parameter in re.findall(r"(\w+): ", signature[1])]

    assert_kept(((title,) for title in found), found.get)
    assert_kept(parameters, lambda parameter, title: parameter in inspect.signature(found[title]).parameters)


def test_imports_of_guides_and_examples_work(manual):
    code = "".join([*code_blocks(manual, "python"), *(path.read_text() for path in manual.glob("examples/*.py"))])
    imports = re.findall(r"^ *from (kvmesh\S*) import (\w.*)", code, re.MULTILINE)
    names = [(name.strip(), module) for module, listed in imports for name in listed.split(",")]

    assert_kept(names, lambda name, module: hasattr(import_module(module), name))


def test_connectors_know_their_settings(manual):
    """Only by their names in the source, since the engines need not be installed."""
    connectors = sources("mesh/engines")
    settings = [(name,) for name in first_column(manual / "docs/connector-settings.md")]

    assert_kept(settings, lambda name: re.search(rf'^    {name}: |"{name}"', connectors, re.MULTILINE))


def metric_labels(page):
    rows = re.findall(r"^\| `(kvmesh_\w+)` \|([^|]*)\|", page.read_text(), re.MULTILINE)
    return {name: set(re.findall(r"`(\w+)`", labels)) for name, labels in rows}


def test_metrics_have_their_names_and_labels(manual):
    released = metric_labels(manual / "docs/metrics.md")
    today = metric_labels(old.ROOT / "docs/metrics.md")
    exported = sources("mesh/node/web")

    def is_exported(name):
        return re.search(rf'"(kvmesh_)?{name.removeprefix("kvmesh_")}"', exported)

    assert_kept(released.items(), lambda name, labels: is_exported(name) and labels <= today[name])


def fields_of(document):
    """The property names in an OpenAPI document."""
    if isinstance(document, dict):
        return set(document.get("properties", ())).union(*map(fields_of, document.values()))
    return set().union(*map(fields_of, document)) if isinstance(document, list) else set()


@pytest.mark.slow
@pytest.mark.cluster
def test_example_finds_what_the_release_has_stored_and_http_has_its_names(manual, tmp_path):
    def run_example(agent):
        environment = os.environ | {"KVMESH_SOCKET": str(agent.socket)}
        return subprocess.check_output([sys.executable, manual / "examples/put_get.py"], env=environment, text=True)

    key = str(tmp_path / "key")
    flags = ["--disk", f"{tmp_path}:4MiB", "--disk-write", "all", "--key-file", key, "--http-port", "0"]
    with Cluster(tmp_path, old.environment(tmp_path / "released")) as cluster:
        cluster.command("keygen", key)
        agent = cluster.agent("a", flags=flags)
        assert "stored 3 new" in run_example(agent)
        released_api = get_json(agent, "/api/v1/openapi.json")
        agent.stop()

    with Cluster(tmp_path) as cluster:
        agent = cluster.agent("a", flags=flags)
        wait_until(lambda: "is open" in agent.log, 30, "the disk is open")
        assert "found 3 of 3" in run_example(agent)

        api = get_json(agent, "/api/v1/openapi.json")

    fields = fields_of(api)
    assert fields_of(released_api) != fields, "the first agent was not the release"
    assert_kept(((path,) for path in released_api["paths"]), api["paths"].__contains__)
    assert_kept(((field,) for field in fields_of(released_api)), fields.__contains__)
