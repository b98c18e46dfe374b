"""Extracts the code of the documentation, so that the tests run it as it is written."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def sections(page: str) -> dict[str, str]:
    """Returns the text of each section of a page, by its title."""
    _, *parts = (ROOT / page).read_text().split("\n## ")
    return {title: text for title, _, text in (part.partition("\n") for part in parts)}


def blocks(text: str, language: str = r"\w+") -> list[str]:
    """Returns the code blocks of a text."""
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
