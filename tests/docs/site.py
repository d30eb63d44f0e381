"""MkDocs hooks that turn the repository's Markdown pages into the docs site.

- Files outside docs/ that the manual links to are added under project/.
- The quick start is a page of its own, copied from the README's section.
- Command-line flags are marked, so that docs/site.css can keep each on one line.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.structure.files import File, InclusionLevel

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
OUTSIDE = "project/"
README = ROOT / "README.md"
QUICK_START = "quick-start.md"

LINK = re.compile(r"(?<=\]\()([^)\s#:]+)(#[^)\s]*)?(?=\))")
"""Matches the target of a relative Markdown link, and captures its path and its anchor."""
HEADING = re.compile(r"^#(#+ )(.+)", re.MULTILINE)
"""Matches a Markdown heading of level 2 or deeper."""
MARKUP_OR_FLAG = re.compile(r"<pre\b.*?</pre>|<[^>]*>|(?<![\w-])(?P<flag>--[a-z][\w-]*)", re.DOTALL)
"""Matches a ``--flag`` in HTML. Code blocks and tags also match, as a whole, so that flags inside them are skipped."""


def on_config(config):
    """Generate GitHub-style heading anchors, so that links work both on GitHub and on the docs site."""
    config.mdx_configs["toc"] = {"slugify": lambda heading, _: anchor_of(heading), "permalink": True}


def on_files(files, config):
    """Add to the docs site a quick start page, and every file outside docs/ that is reachable through links."""
    files.append(File.generated(config, QUICK_START, content=HEADING.sub(r"\1\2", quick_start())))

    pages = sorted(DOCS.rglob("*.md"))
    for page in pages:
        for path, _ in LINK.findall(page.read_text()):
            target = page_or_file(page.parent / path)
            if not target.is_file() or site_path(target) in files.src_uris:
                continue

            inclusion = InclusionLevel.NOT_IN_NAV
            files.append(File.generated(config, site_path(target), abs_src_path=str(target), inclusion=inclusion))
            if target.suffix == ".md":
                pages.append(target)


def on_page_markdown(markdown, page, **_):
    """Rewrite a page's relative links from repository paths to the corresponding paths on the docs site."""
    source = README if page.file.src_uri == QUICK_START else Path(page.file.abs_src_path)
    folder = os.path.dirname(page.file.src_uri)
    quick_start_anchors = {f"#{anchor_of(heading)}" for _, heading in HEADING.findall(quick_start())}

    def site_link(link: re.Match[str]) -> str:
        path, anchor = link.groups("")
        target = page_or_file(source.parent / path)
        is_quick_start = target == README and anchor in quick_start_anchors
        return os.path.relpath(QUICK_START if is_quick_start else site_path(target), folder) + anchor

    return LINK.sub(site_link, markdown)


def on_page_content(html, **_):
    """Wrap each ``--flag`` outside code blocks in a span, so that CSS can prevent line breaks at its hyphens."""
    return MARKUP_OR_FLAG.sub(
        lambda match: f'<span class="flag">{match[0]}</span>' if match["flag"] else match[0], html
    )


def quick_start() -> str:
    """The README's section "Quick start", with its heading and its subsections."""
    readme = README.read_text()
    start = readme.index("## Quick start")
    return readme[start : readme.index("\n## ", start)]


def anchor_of(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def page_or_file(target: Path) -> Path:
    """Normalize a link's target path. A folder resolves to its README.md."""
    target = Path(os.path.normpath(target))
    return target / "README.md" if target.is_dir() else target


def site_path(target: Path) -> str:
    if target.is_relative_to(DOCS):
        return target.relative_to(DOCS).as_posix()
    return OUTSIDE + target.relative_to(ROOT).as_posix()
