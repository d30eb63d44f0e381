"""The nightly runner runs every job ("part"), records its log and duration, and can rerun only the failed jobs."""

import json
import re
import subprocess

import pytest

from tests import nightly
from tests.conftest import collect_ignore
from tests.nightly import Part


@pytest.fixture
def run(tmp_path):
    """Runs a nightly whose parts fail while a file has their name. Returns its exit code, and the parts that ran."""
    ran = tmp_path / "ran"

    def part(name, **settings):
        return Part(["sh", "-c", f"echo {name} | tee -a {ran}; test ! -e {tmp_path}/{name}"], **settings)

    def run_nightly(*arguments):
        ran.write_text("")
        parts = {"first": part("first"), "second": part("second"), "report": part("report", is_gate=False)}
        return nightly.main(arguments, parts, tmp_path / "logs"), ran.read_text().split()

    return run_nightly


def test_failed_job_does_not_stop_the_others_and_can_be_rerun_alone(run, tmp_path, capsys):
    (tmp_path / "first").touch()
    assert run() == (1, ["first", "second", "report"])
    assert re.search(r"first +FAILED +0:0\d.*\nsecond +passed", capsys.readouterr().out)
    assert (tmp_path / "logs/second.log").read_text() == "second\n"
    assert run("--failed") == (1, ["first"])

    (tmp_path / "first").unlink()
    assert run("--failed") == (0, ["first"])
    assert run() == (0, ["first", "second", "report"])


def test_job_that_has_not_run_does_not_count_as_passed(run):
    assert run("first") == (1, ["first"])
    assert run("--failed") == (0, ["second", "report"])


def test_a_failed_report_does_not_fail_the_nightly(run, tmp_path):
    (tmp_path / "report").touch()
    assert run()[0] == 0


def test_interrupted_job_does_not_keep_its_earlier_passed_status(run, monkeypatch):
    run()
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):  # noqa: PT012
        patch.setattr(nightly, "run_part", lambda *_: 1 / 0)
        run("second")

    assert run("--failed") == (0, ["second"])


def test_hosted_job_runs_one_listed_part_and_has_only_its_result(run, tmp_path, capsys):
    assert run("--list") == (0, [])
    assert json.loads(capsys.readouterr().out) == ["first", "second", "report"]

    (tmp_path / "first").touch()
    assert run("--job", "first") == (1, ["first"])
    assert run("--job", "second") == (0, ["second"])


def test_hosted_ci_has_a_job_for_each_group_of_the_script():
    (groups,) = re.findall(r"^all_groups=\((.*)\)", (nightly.ROOT / ".ci/run").read_text(), re.MULTILINE)
    assert f"group: [{', '.join(groups.split())}]" in (nightly.ROOT / ".github/workflows/ci.yaml").read_text()


def test_each_nightly_job_is_a_make_target():
    targets = re.findall(r"^([\w-]+):", (nightly.ROOT / "Makefile").read_text(), re.MULTILINE)
    assert {part.command[2] for part in nightly.PARTS.values()} <= set(targets)


def test_each_suite_that_make_test_leaves_out_is_run_by_another_target():
    suites = ("clients", "cuda", "sglang", "vllm", "vm", "helm", "image", "ray")
    dry_run = ["make", "--dry-run", "ARGS=", "hosts", *(f"test-{suite}" for suite in suites)]
    words = subprocess.check_output(dry_run, cwd=nightly.ROOT, text=True).split()

    assert [path for path in collect_ignore if f"tests/{path}" not in words] == []
