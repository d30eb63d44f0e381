"""Files that change between an engine's load and their hashing do not name its weights."""

import os
import shutil
import time

import psutil
import pytest

from kvmesh.engines.loaded_files import FilesBeforeLoad, FilesChangedError, ModelFiles, check_since_process_start
from kvmesh.engines.weights import weight_files

WEIGHTS = "model.safetensors"


class Volume:
    """Two versions of a model with equal sizes and mtimes, and the link ``current`` to the first."""

    def __init__(self, folder):
        self.folder = folder
        self.old, self.new, self.link = (folder / "models" / name for name in ("v1", "v2", "current"))
        for version in (self.old, self.new):
            version.mkdir(parents=True)
            (version / WEIGHTS).write_text(version.name * 100_000)
            (version / "pytorch_model.bin").write_text("an earlier checkpoint")
            os.utime(version / WEIGHTS, (1, 1))
        self.link.symlink_to("v1")
        self.sources = [ModelFiles(str(self.link), lambda: weight_files(self.link))]

    def point_at(self, *names):
        for name in names:
            time.sleep(0.02)  # a tick of the file system's clock
            (self.folder / "link").symlink_to(name)
            (self.folder / "link").replace(self.link)

    def swap_folders(self):
        self.old.rename(self.folder / "aside")
        self.new.rename(self.old)


CHANGES = {
    "rsync": lambda volume: (volume.new / WEIGHTS).replace(volume.old / WEIGHTS),
    "cp": lambda volume: shutil.copy(volume.new / WEIGHTS, volume.old),
    "cp -p": lambda volume: shutil.copy2(volume.new / WEIGHTS, volume.old),
    "moved link": lambda volume: volume.point_at("v2"),
    "rollback": lambda volume: volume.point_at("v2", "v1"),
    "renamed folder": Volume.swap_folders,
    "removed file": lambda volume: (volume.old / WEIGHTS).unlink(),
    "new shard": lambda volume: (volume.old / "more.safetensors").write_text("more"),
}
HARMLESS = {
    "nothing": lambda volume: None,
    "another model": lambda volume: (volume.old.parent / "v3").mkdir(),
}
HARMLESS_WITH_VERSIONS = {
    "chmod": lambda volume: (volume.old / WEIGHTS).chmod(0o664),
    "fsGroup": lambda volume: [
        os.chown(path, -1, os.getgid(), follow_symlinks=False) for path in volume.folder.rglob("*")
    ],
    "hard link": lambda volume: (volume.folder / "backup").hardlink_to(volume.old / WEIGHTS),
    "notes": lambda volume: (volume.old / "README.md").write_text("notes"),
}


@pytest.fixture
def volume(tmp_path):
    return Volume(tmp_path)


@pytest.fixture(params=["with the plugin", "without"])
def check(request, volume, monkeypatch):
    """An engine has begun to start. Returns the check that follows the hashing."""
    if request.param == "with the plugin":
        return FilesBeforeLoad(volume.sources).check

    started_s = time.time()
    time.sleep(0.02)
    monkeypatch.setattr(psutil.Process, "create_time", lambda _: started_s)
    return lambda: check_since_process_start(volume.sources)


@pytest.mark.parametrize("change", CHANGES)
def test_change_is_noticed(volume, check, change):
    CHANGES[change](volume)
    with pytest.raises(FilesChangedError, match="has changed since"):
        check()


@pytest.mark.parametrize("change", HARMLESS)
def test_unchanged_files_pass(volume, check, change):
    HARMLESS[change](volume)
    assert check() is None


@pytest.mark.parametrize("change", HARMLESS_WITH_VERSIONS)
def test_files_whose_metadata_has_changed_pass(volume, change):
    before = FilesBeforeLoad(volume.sources)
    HARMLESS_WITH_VERSIONS[change](volume)
    assert before.check() is None


def test_engine_may_download_a_hubs_files_and_nobody_may_replace_them(tmp_path):
    sources = [ModelFiles("someone/model", lambda: weight_files(tmp_path))]
    first_start = FilesBeforeLoad(sources)
    (tmp_path / WEIGHTS).write_text("downloaded")
    first_start.check()
    check_since_process_start(sources)

    second_start = FilesBeforeLoad(sources)
    (tmp_path / WEIGHTS).write_text("a new revision")
    with pytest.raises(FilesChangedError):
        second_start.check()
