"""A file system that fails for a moment changes no chunk key, and erases no label."""

import asyncio
import contextlib
import errno
import json
import os
from pathlib import Path

import pytest

from kvmesh.engines import foreign_code, weights
from kvmesh.node.purges.fact_log import FactLog


@contextlib.contextmanager
def failing(path, calls=("stat", "scandir", "listdir")):
    """Let these calls of `os` fail for `path`, as a share does while its server restarts."""

    def faulty(call):
        def checked(target=".", *arguments, **options):
            if str(target).rstrip("/") == str(path):
                raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
            return call(target, *arguments, **options)

        return checked

    with pytest.MonkeyPatch.context() as patch:
        for name in calls:
            patch.setattr(os, name, faulty(getattr(os, name)))
        yield


@pytest.fixture
def model(tmp_path: Path) -> Path:
    files = {
        "config.json": json.dumps({"auto_map": {"AutoModel": "modeling.Model"}}),
        "modeling.py": "",
        "preprocessor_config.json": "{}",
        "model.safetensors": "the weights",
        "earlier.safetensors": "other weights",
        "model.safetensors.index.json": json.dumps({"weight_map": {"w": "model.safetensors"}}),
        "m-00001-of-00002.gguf": "metadata",
        "m-00002-of-00002.gguf": "the weights",
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    return tmp_path


@pytest.mark.slow  # imports transformers
@pytest.mark.parametrize("broken", ["", "config.json", "modeling.py", "model.safetensors.index.json"])
@pytest.mark.parametrize("calls", [("stat",), ("scandir", "listdir")])
@pytest.mark.parametrize(
    "identify",
    [
        foreign_code.model_code,
        weights.processor_fingerprint,
        lambda folder: sorted(weights.weight_files(folder)),
        lambda folder: sorted(weights.weight_files(folder / "m-00001-of-00002.gguf")),
    ],
    ids=["code", "processor", "weights", "gguf"],
)
def test_a_model_is_identified_as_usual_or_not_at_all(model, identify, calls, broken):
    usual = identify(model)

    with failing(model / broken, calls), contextlib.suppress(OSError):
        assert identify(model) == usual


def test_the_provenance_log_keeps_its_records(tmp_path):
    async def scene():
        facts = FactLog(tmp_path / "provenance")
        facts.write(["first"])
        await facts.saving

        with failing(facts.path):
            facts.write(["second"])
            await facts.saving

        _, lines = await facts.read()
        assert b'"first"\n' in lines

    asyncio.run(scene())
