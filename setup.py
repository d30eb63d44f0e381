"""Three top-level folders form one import package, ``kvmesh`` (see docs/internals/architecture.md, "Packages")."""

import os
import shutil
import subprocess
from email import message_from_string
from pathlib import Path

from setuptools import Extension, find_packages, setup
from setuptools.command.build_py import build_py

ROOT = Path(__file__).parent
RELEASE = "0.8.0.dev"
"""Between releases, the next one with ``.dev``: see CONTRIBUTING.md."""


def version() -> str:
    """``0.2.0+N.gHASH``, or between releases ``0.3.0.devN+gHASH``. N counts the commits up to this one, so that ``pip
    install -U`` from git upgrades; it is 0 in a shallow clone."""
    if given := os.environ.get("KVMESH_BUILD_VERSION"):
        return given
    if (sdist := ROOT / "PKG-INFO").exists():
        return message_from_string(sdist.read_text(encoding="utf-8"))["Version"]
    try:
        is_shallow, commit = git("rev-parse", "--is-shallow-repository", "HEAD").split()
        count = 0 if is_shallow == "true" else int(git("rev-list", "--count", "HEAD"))
    except (OSError, subprocess.CalledProcessError):
        return f"{RELEASE}0" if RELEASE.endswith(".dev") else RELEASE
    return f"{RELEASE}{count}+g{commit[:7]}" if RELEASE.endswith(".dev") else f"{RELEASE}+{count}.g{commit[:7]}"


def git(*arguments: str) -> str:
    """The output of git for this repository, never for one around it."""
    return subprocess.check_output(["git", f"--git-dir={ROOT / '.git'}", *arguments], text=True)  # noqa: S607


class CleanBuild(build_py):
    """Without what an earlier build left: modules that are gone would be installed again."""

    def run(self) -> None:
        if not self.editable_mode:
            shutil.rmtree(Path(self.build_lib, "kvmesh"), ignore_errors=True)
        super().run()


def packages(folder: str, package: str) -> list[str]:
    """The import names of `folder` and of the packages below it."""
    return [package, *(f"{package}.{name}" for name in find_packages(folder))]


setup(
    version=version(),
    packages=packages("mesh", "kvmesh")
    + packages("transport", "kvmesh.transport")
    + packages("discovery", "kvmesh.discovery"),
    package_dir={"kvmesh": "mesh", "kvmesh.transport": "transport", "kvmesh.discovery": "discovery"},
    package_data={"kvmesh": ["py.typed"], "kvmesh.node.web": ["page/*"]},
    cmdclass={"build_py": CleanBuild},
    # Optional: where there is no C compiler, the same is done in Python (transport/hashed_buffer.py, sender.py).
    ext_modules=[
        Extension(f"kvmesh.transport.{name}", [f"transport/{name}.c"], optional=True)
        for name in ("_hashed_buffer", "_sending")
    ],
)
