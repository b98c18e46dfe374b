"""Generates the reference of the commands from the help of the program."""

from __future__ import annotations

import html
import re
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from pathlib import Path


def discover(program: str) -> list[list[str]]:
    """Returns the words of each command, such as `["member", "transfer-leader"]`.

    They come from the man pages, so the layout of the help can change freely.
    """
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run([program, "man", directory], check=True)
        pages = [page.read_text() for page in Path(directory).glob("portwarden-*.1")]
    names = (re.findall(r"SYNOPSIS\n\\fBportwarden (.*?)\\fR", page)[0] for page in pages)
    return sorted(name.replace("\\-", "-").split() for name in names)


def read_help(program: str, words: list[str]) -> tuple[str, str]:
    """Returns the summary of a command, and the rest of its help as a code block."""
    # The help must not depend on the variables or the terminal of this shell.
    output = subprocess.run(
        [program, *words, "--help"], env={}, input="", capture_output=True, text=True, check=True
    )
    summary, _, rest = output.stdout.partition("\n\n")
    return html.escape(" ".join(summary.split()), quote=False), f"```text\n{rest}```\n"


def write_pages(program: str, overview: Path) -> list[Path]:
    """Writes a page for each command with its subcommands, and lists them in the overview."""
    directory = overview.with_suffix("")
    directory.mkdir()
    table = "| command | purpose |\n|---|---|\n"
    commands = discover(program)
    with ThreadPoolExecutor() as pool:
        helps = pool.map(lambda words: read_help(program, words), commands)
    for name, family in groupby(commands, key=lambda words: words[0]):
        sections = []
        for words in family:
            summary, rest = next(helps)
            sections.append(
                f"{'#' * len(words)} portwarden {' '.join(words)}\n\n{summary}\n\n{rest}"
            )
            if len(words) == 1:
                table += f"| [`{name}`]({directory.name}/{name}.md) | {summary} |\n"
        (directory / f"{name}.md").write_text("\n".join(sections))
    with overview.open("a") as page:
        page.write(f"\n## All commands\n\n{table}\n## Global options and exit codes\n\n")
        page.write(read_help(program, [])[1])
    return sorted(directory.iterdir(), key=lambda page: page.stem)
