"""MkDocs hooks. The manual links to files outside docs/, as it may in the repository; the site has those in
project/."""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.structure.files import File, InclusionLevel

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
OUTSIDE = "project/"
LINK = re.compile(r"(?<=\]\()[^)\s#:]+(?=[)#])")


def on_config(config):
    """Name headings as GitHub does, so that one link works in both places."""
    config.mdx_configs["toc"] = {"slugify": lambda text, _: re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-")}


def on_files(files, config):
    """Add the files that pages link to, and those that these link to in turn."""
    pages = sorted(DOCS.glob("*.md"))
    for page in pages:
        for target in map(page_or_file, (page.parent / link for link in LINK.findall(page.read_text()))):
            if not target.is_file() or site_path(target) in files.src_uris:
                continue

            inclusion = InclusionLevel.NOT_IN_NAV
            files.append(File.generated(config, site_path(target), abs_src_path=str(target), inclusion=inclusion))
            if target.suffix == ".md":
                pages.append(target)


def on_page_markdown(markdown, page, **_):
    """Point each relative link at the place that its target has in the site."""
    source = Path(page.file.abs_src_path)
    here = os.path.dirname(page.file.src_uri)
    return LINK.sub(lambda link: os.path.relpath(site_path(page_or_file(source.parent / link[0])), here), markdown)


def page_or_file(target: Path) -> Path:
    """A link to a folder leads to its README."""
    target = Path(os.path.normpath(target))
    return target / "README.md" if target.is_dir() else target


def site_path(target: Path) -> str:
    if target.is_relative_to(DOCS):
        return target.relative_to(DOCS).as_posix()
    return OUTSIDE + target.relative_to(ROOT).as_posix()
