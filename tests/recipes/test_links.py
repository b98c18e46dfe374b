"""Checks the links between the pages, and the pages that code and configuration files name."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from pages import ROOT


def tracked(*patterns: str) -> list[Path]:
    # Root runs the tests in the clone of another user.
    git = ["git", "-c", f"safe.directory={ROOT}", "grep", "-Il", "", "--", *patterns]
    return [ROOT / name for name in subprocess.check_output(git, cwd=ROOT, text=True).splitlines()]


def prose(page: Path) -> str:
    return re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)


def anchors(page: Path) -> set[str]:
    """Returns the anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"^#+ (.*)", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def links(page: Path) -> list[tuple[Path, str]]:
    """Returns the file and the anchor of each link into the repository."""
    found = re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", prose(page))
    return [((page.parent / path).resolve() if path else page, anchor) for path, anchor in found]


def test_links_lead_to_files_and_headings() -> None:
    broken = [
        f"{page}: {target}#{anchor}"
        for page in tracked("*.md", ":!.github")
        for target, anchor in links(page)
        if not target.exists() or (anchor and anchor not in anchors(target))
    ]
    assert not broken


def test_named_pages_exist() -> None:
    missing = [
        f"{file}: {page}"
        for file in tracked(":!CHANGELOG.md", ":!fuzz/corpus")
        for page in re.findall(r"(?<![\w/])docs/[\w/-]+\.md", file.read_text(errors="replace"))
        if not (ROOT / page).exists()
    ]
    assert not missing


def test_index_lists_every_page() -> None:
    index, decisions = ROOT / "docs/README.md", ROOT / "docs/decisions/README.md"
    listed = {target for page in [index, decisions] for target, _ in links(page)}
    assert not set(ROOT.glob("docs/**/*.md")) - listed - {index, decisions}
