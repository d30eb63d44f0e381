"""The installed version of kvmesh. setup.py derives it from git."""

from importlib.metadata import PackageNotFoundError, version

try:
    __version__ = version("kvmesh")
except PackageNotFoundError:  # on PYTHONPATH, without an installation
    __version__ = "0+unknown"
