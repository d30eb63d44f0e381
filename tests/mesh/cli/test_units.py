"""Flag values with units: durations, percentages and sizes."""

import json

import pytest

from kvmesh.cli.flags.node_flags import OutputFlags


def test_flags_env_vars_and_config_accept_duration_and_percent_units(cli, monkeypatch, tmp_path):
    given = []
    monkeypatch.setattr(OutputFlags, "run", lambda *args: given.append((args[2].shutdown_s, args[2].keep_share)) or 0)
    (tmp_path / "c.toml").write_text('shutdown-s = "2m"\nkeep-share = "25%"')
    cli("agent", "--shutdown-s", "120", "--keep-share", "0.25")
    cli("agent", "--shutdown-s", "120s", "--keep-share", "25%")
    cli("agent", "--config", tmp_path / "c.toml")
    cli("agent", env={"KVMESH_SHUTDOWN_S": "2m", "KVMESH_KEEP_SHARE": "25 %"})
    assert given == [(120, 0.25)] * 4


@pytest.mark.parametrize(("flag", "example"), [("--shutdown-s", "90s"), ("--keep-share", "50%")])
def test_invalid_unit_error_gives_example(cli, flag, example):
    ran = cli("agent", flag, "3 parsecs")
    assert (ran.code, flag in ran.err, example in ran.err) == (2, True, True)


def test_replay_accepts_sizes_with_units(cli, tmp_path):
    line = '{"timestamp": 0, "input_length": 512, "output_length": 1, "hash_ids": [1]}'
    (trace := tmp_path / "t").write_text(line)
    flags = ("--memory=10GiB", "--disk=20GiB", "--cache-nodes=1", "--cache-memory=5GiB", "--load=50%", "--json")
    found = json.loads(cli("replay", trace, *flags).out)
    assert [found[f"{name}_bytes"] >> 30 for name in ("capacity", "disk", "cache_node")] == [10, 20, 5]
    assert "less than one chunk" in cli("replay", trace, "--memory=8000").err
    trace.write_text(line.replace("0", "Infinity"))
    assert "timestamp" in cli("replay", trace).err


def test_agent_help_lists_memory_flag_first_in_essential_section(cli):
    assert "Essential:\n  --memory" in cli("agent", "--help").out
