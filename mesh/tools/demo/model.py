"""Finds the demo's model: in the folder that the user gives, in Hugging Face's cache, or on its Hub.

The files are downloaded once, to ``KVMESH_CACHE`` or else the user's cache directory. There are no incomplete files
there. Large packages are imported only when they are needed.
"""

from __future__ import annotations

import os
from importlib.util import find_spec
from pathlib import Path

from kvmesh.base.errors import SettingsError
from kvmesh.base.extras import PACKAGES, install_command

NAME = "SmolLM2-135M-Instruct"
REPOSITORY = f"HuggingFaceTB/{NAME}"
FILES = (
    "config.json", "generation_config.json", "special_tokens_map.json", "tokenizer.json", "tokenizer_config.json",
    "model.safetensors",
)  # fmt: skip


def cache_folder() -> Path:
    """The folder for downloaded models."""
    given = os.environ.get("KVMESH_CACHE")
    if given:
        return Path(given).absolute()
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "kvmesh"


def check_packages() -> None:
    """Raises `SettingsError` if a package that engines need is missing."""
    for package in PACKAGES["transformers"]:
        if find_spec(package) is None:
            raise SettingsError(f"the demo's engines need {package}: {install_command('demo')}")


def given_model(folder: str) -> Path:
    """The folder of a model that the user gave. Raises `SettingsError` if it has no model."""
    path = Path(folder)
    if not (path / "config.json").is_file():
        raise SettingsError(f"--model {folder}: there is no config.json; give the directory of a transformers model")
    return path.absolute()


def kept_model() -> Path | None:
    """The folder of the default model in kvmesh's or Hugging Face's cache; None if it is not fully downloaded."""
    folder = cache_folder() / NAME
    if all((folder / name).is_file() for name in FILES):
        return folder

    from huggingface_hub import try_to_load_from_cache

    cached = [try_to_load_from_cache(REPOSITORY, name) for name in FILES]
    if not all(isinstance(path, str) for path in cached):
        return None
    return Path(str(cached[0])).parent


def download_model() -> Path:
    """Download the demo's own model (270 MB) if it is missing, and return its folder. Raises `SettingsError` if the
    download fails."""
    kept = kept_model()
    if kept is not None:
        return kept

    import huggingface_hub

    folder = cache_folder() / NAME
    try:
        for name in FILES:
            huggingface_hub.hf_hub_download(REPOSITORY, name, local_dir=folder)
    except (OSError, ValueError) as error:  # the hub's own errors, and those of the disk
        reason = str(error).strip().partition("\n")[0]
        raise SettingsError(
            f"{REPOSITORY} cannot be downloaded from Hugging Face: {reason}. Try again, or give the directory of a "
            "transformers model with --model"
        ) from None
    finally:
        huggingface_hub.close_session()
    return folder
