"""With real names of hosts, pods and models, each row of each table is one line; and `map` shows prefixes by node."""

import json
from dataclasses import replace
from random import Random

import pytest

from kvmesh.cli.output.prefix_map import print_prefixes
from tests.mesh.cli.agent_flag import at
from tests.support.chunks import SPACE, chain_of, put, range_of

pytestmark = pytest.mark.slow  # up to eight agents, and many commands

MODEL = "Qwen/Qwen3-Coder-480B-A35B-Instruct-FP8"
HUB_SPACE = replace(SPACE, model=MODEL)
PREFIX = {
    "key": "ab" * 32, "model": MODEL, "served_as": "", "label": "", "chunks": 390, "gets": 1200, "saved_prefill_s": 900
}  # fmt: skip


def holder(node, run_chunks, tier="ram", **more):
    return {"node": node, "run_chunks": run_chunks, "tier": tier, **more}


def ec2(number):
    return f"ip-10-0-{20 + number}-{140 + number}.us-west-2.compute.internal"


def pod(number):
    return f"prod-kvmesh-agent-{Random(number).randbytes(3).hex()[:5]}"


def gke(number):
    return f"gke-inference-prod-h100-pool-3f9a1c2e-{Random(number).randbytes(2).hex()}"


@pytest.fixture(autouse=True)
def _fresh_counters(monkeypatch):
    monkeypatch.setattr("kvmesh.node.scoring.loads.LOAD_FRESH_S", 0.0)
    monkeypatch.setattr("kvmesh.node.views.top.TOP_FRESH_S", 0.0)


def start(agents, names):
    """The first two nodes have one prefix, of which the second has since lost half. The last has another."""
    started = [agents.start(name, join=tuple(names[:index])) for index, name in enumerate(names)]
    meshes = [agents.mesh(name) for name in names]
    for agent, mesh in zip(started, meshes, strict=True):
        agents.wait_alive(agent, *names)
        mesh.tell_load(0, 1000.0, serves={MODEL: HUB_SPACE})

    hot, other = chain_of(HUB_SPACE, 40), chain_of(HUB_SPACE, 8, first=9000)
    for mesh, chain, held in ((meshes[0], hot, 40), (meshes[1], hot, 20), (meshes[-1], other, 8)):
        put(mesh, HUB_SPACE, chain[:held])
    agents.wait(started[0], lambda: started[0].node.discovery.map.entries == 28)

    lost = chain_of(HUB_SPACE, 1000, first=20_000)
    put(meshes[0], HUB_SPACE, lost[:3])
    meshes[0].delete(lost[:3])
    for mesh, chain, loaded in ((meshes[0], hot, 40), (meshes[-1], other, 8), (meshes[0], lost, 0)):
        tokens = {"prompt_tokens": len(chain) * 16 + 1, "loaded_tokens": loaded * 16}
        mesh.report_request(HUB_SPACE, [chain], **tokens)
        mesh.stats()
    return hot, other


@pytest.fixture
def short_sockets(agents, monkeypatch, tmp_path_factory):
    """The names are too long for the paths of sockets."""
    monkeypatch.chdir(agents.directory)
    monkeypatch.setattr(agents, "directory", type(agents.directory)("/proc/self/cwd"))


@pytest.mark.usefixtures("short_sockets")
@pytest.mark.parametrize("name_of", [ec2, pod, gke])
def test_each_row_is_one_line_and_a_pipe_gets_whole_names(cli, agents, tmp_path, monkeypatch, name_of):
    names = [name_of(number) for number in range(3)]
    start(agents, names)
    (tokens := tmp_path / "tokens.json").write_text(json.dumps(range_of(0, 50 * 16)))

    commands = [["nodes"], ["map"], ["explain", "--last", "5"]]
    commands += [["map", "--by", by] for by in ("prefix", "model", "node", "tenant", "namespace")]
    commands += [["top", "--once", "--by", by] for by in ("node", "source", "saved", "tenant")]
    commands += [[name, "--tokens", tokens] for name in ("locate", "route", "explain")]

    def tables(*command):
        """The number of lines of each table. A sentence has no gap between columns."""
        ran = cli(*command, *at(agents, names[0]))
        assert ran.code == 0, ran.err
        blocks = [[line for line in block.splitlines() if "  " in line.strip()] for block in ran.out.split("\n\n")]
        return ran.out, [block for block in blocks if block]

    shown = []
    for command in commands:
        monkeypatch.delenv("COLUMNS", raising=False)
        text, piped = tables(*command)
        assert "…" not in text
        assert names[0] in text or MODEL in text or "--last" in command or "tenant" in command

        for wide in (80, 120):
            monkeypatch.setenv("COLUMNS", str(wide))
            text, fitted = tables(*command)
            assert list(map(len, fitted)) == list(map(len, piped)), text
            assert not [line for line in text.splitlines() if line.startswith(" " * 12)], text
            assert max(len(line) for block in fitted for line in block) <= wide, text
            shown.append(text)
    print(*shown, sep="\n")


@pytest.mark.usefixtures("short_sockets")
@pytest.mark.parametrize("name_of", [ec2, pod])
def test_map_shows_which_of_eight_nodes_holds_how_much_of_each_prefix(cli, agents, name_of):
    names = sorted(name_of(number) for number in range(8))
    hot, other = start(agents, names)

    document = json.loads(cli("map", "--by", "prefix", "--json", *at(agents, names[0])).out)
    assert [(prefix["key"], prefix["holders"]) for prefix in document["prefixes"]] == [
        (hot[-1].hex(), [holder(names[0], 40), holder(names[1], 20)]),
        (other[-1].hex(), [holder(names[-1], 8)]),
    ]

    text = cli("map", *at(agents, names[0]), env={"COLUMNS": "80"}).out
    print(text)
    lines = text.splitlines()
    head, first, second = (line.split() for line in lines[2:5])
    assert (len(lines) <= 24, max(map(len, lines)) <= 80) == (True, True)
    assert (first[0], sorted(first[-8:])) == (hot[-1].hex()[:8], [*"......", "MM..", "MMMM"])
    assert head[second.index("MMMM")] in names[-1]


@pytest.mark.parametrize("name_of", [ec2, pod, gke])
@pytest.mark.parametrize("wide", [80, 120])
def test_map_of_64_nodes_lists_the_holders(capsys, monkeypatch, name_of, wide):
    names = [name_of(number) for number in range(64)]
    holdings = (
        [holder(name, 390) for name in names],
        [holder(names[5], 390, "disk", fast_chunks=195), holder(names[9], 390)],
        [holder(name, 390, "gpu", shared_chunks=0) for name in names[:30]],
    )
    monkeypatch.setenv("COLUMNS", str(wide))
    print_prefixes([PREFIX | {"holders": holders} for holders in holdings], names)

    text = capsys.readouterr().out
    print(text)
    _, everywhere, two, many, *legend = text.splitlines()
    assert max(map(len, text.splitlines())) <= wide
    assert ("MMMM on all 64" in everywhere, "GGGG on 30: " in many, "G only" in " ".join(legend)) == (True,) * 3

    ends = [name.partition(".")[0][-3:] for name in (names[9], names[5])]
    assert two.index("MMMM") < two.index(ends[0], 30) < two.index("MMDD") < two.rindex(ends[1])


def test_map_tells_a_part_of_a_quarter_from_all_and_from_none_of_it(capsys):
    print_prefixes([PREFIX | {"holders": [holder("a", 390), holder("b", 389), holder("c", 5)]}], "abcd")

    _, row, legend = capsys.readouterr().out.splitlines()
    assert (row.split()[-4:], "lower case: in part" in legend) == (["MMMM", "MMMm", "m...", "."], True)


@pytest.mark.parametrize("nodes", [2, 20])
def test_map_tells_apart_names_that_differ_in_their_middle(capsys, monkeypatch, nodes):
    names = [f"{'x' * 31}{number:02}{'y' * 31}" for number in range(nodes)]
    monkeypatch.setenv("COLUMNS", "80")
    print_prefixes([PREFIX | {"holders": [holder(name, 390)]} for name in names[:2]], names)

    text = capsys.readouterr().out
    assert ("x00y" in text, "x01y" in text, max(map(len, text.splitlines())) <= 80) == (True,) * 3


def test_map_names_the_models_of_prefixes_that_differ_only_in_their_adapter(capsys):
    print_prefixes([PREFIX | {"served_as": name, "holders": [holder("a", 390)]} for name in ("chat", "sql")], "a")

    assert [line.split()[1] for line in capsys.readouterr().out.splitlines()[:3]] == ["model", "chat", "sql"]
