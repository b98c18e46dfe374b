"""Assembles the input of the site generator, for scripts/site: assemble.py PROGRAM DIRECTORY

The pages keep the paths that they have in the repository, so their relative links work in both
places. The site has README.md and everything that its links reach. A linked source file becomes a
page that shows the file, and a linked directory becomes a list of its files.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from pathlib import Path

from markdown_it import MarkdownIt

import commands

HOME = Path("README.md")
INDEX = Path("docs/README.md")
COMMANDS = Path("docs/reference/commands.md")
PYTHON = Path("docs/reference/python.md")
PYTHON_MODULES = "\n::: portwarden_client\n\n::: portwarden_client.testing\n"
COPIED_SUFFIXES = {".png", ".svg", ".yaml"}
NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n"
# The first alternative skips code blocks.
LINK = re.compile(r"```.*?```|\]\((?!\w+:)([^)#\s]+)", re.DOTALL)


def location(path: Path) -> Path:
    """Returns the path on the site for a path in the repository."""
    # The generator skips hidden files, such as those in `.ci`.
    visible = Path(*(part.lstrip(".") for part in path.parts))
    if path.is_dir():
        return visible / "README.md"
    return visible if path.suffix in {".md", *COPIED_SUFFIXES} else Path(f"{visible}.md")


def resolve(page: Path, link: str) -> Path:
    target = Path(os.path.normpath(page.parent / link))
    if not target.exists() or target.is_absolute() or ".." in target.parts:
        sys.exit(f"{page}: the link {link} leads to no file of the repository")
    return target / "README.md" if (target / "README.md").exists() else target


def title(page: Path) -> str:
    return page.read_text().partition("\n")[0].lstrip("# ").replace("`", "")


def listing(directory: Path) -> str:
    files = sorted(file for file in directory.iterdir() if file.is_file())
    items = (f"- [{title(f) if f.suffix == '.md' else f.name}]({f.name})\n" for f in files)
    return f"# {directory}\n\n{''.join(items)}"


def indent_lists(text: str) -> str:
    """Indents the content of list items by four spaces, as the generator requires.

    GitHub aligns that content with the text after the marker, which is two spaces for `- `.
    The generator also needs an empty line before a list, and after an item with several blocks.
    """
    original, lines = text.split("\n"), text.split("\n")
    for token in MarkdownIt().parse(text):
        if token.map is None:
            continue

        first, end = token.map
        if token.type.endswith("list_open") and token.level == 0:
            lines[first] = "\n" + lines[first]
        elif token.type == "list_item_open":
            for number in range(first + 1, end):
                lines[number] = " " * (3 - len(token.info + token.markup)) + lines[number]
            if "" in original[first : end - 1]:
                lines[end - 1] += "\n"
    return "\n".join(lines)


def convert(page: Path, text: str, linked: list[Path]) -> str:
    """Adapts a page to the generator, and appends the targets of its links to `linked`."""

    def relink(match: re.Match[str]) -> str:
        if not match[1]:
            return match[0]
        linked.append(resolve(page, match[1]))
        return "](" + os.path.relpath(location(linked[-1]), page.parent)

    text = indent_lists(LINK.sub(relink, text))
    # The highlighter recognizes the prompt `[alice]$`, but not `alice$`.
    text = re.sub(r"(?m)^(\w+)\$ ", r"[\1]$ ", text)
    # Without this script, the theme would load Mermaid from a CDN.
    if "```mermaid" in text:
        script = os.path.relpath("assets/mermaid.min.js", page.parent)
        text += f'\n<script src="{script}"></script>\n'
    return text


def copy_pages(pages: Path) -> None:
    pending = [HOME]
    while pending:
        path = pending.pop()
        copy = pages / location(path)
        if copy.exists():
            continue
        copy.parent.mkdir(parents=True, exist_ok=True)
        if path.is_dir():
            copy.write_text(NOT_SEARCHED + convert(path / "README.md", listing(path), pending))
        elif path.suffix == ".md":
            copy.write_text(convert(path, path.read_text(), pending))
        elif path.suffix in COPIED_SUFFIXES:
            shutil.copy(path, copy)
        else:
            code = f"`````{path.suffix[1:]}\n{path.read_text()}\n`````"
            copy.write_text(f"{NOT_SEARCHED}# {path}\n\n{code}\n")


def navigation(command_pages: list[dict[str, str]]) -> list[object]:
    """Returns the headings of the index, with the first link of each item below them."""
    tabs: list[object] = [{"Home": [{"Overview": str(HOME)}, {"All pages": str(INDEX)}]}]
    sections = [tabs]
    for line in INDEX.read_text().splitlines():
        if heading := re.match(r"#(#+) (.*)", line):
            sections[len(heading[1]) :] = [[]]
            sections[-2].append({heading[2]: sections[-1]})
        elif item := re.match(r"- \[(.*?)\]\((.*?)\)", line):
            entry: object = str(location(resolve(INDEX, item[2])))
            if item[2].endswith("/"):
                others = sorted((INDEX.parent / item[2]).glob("*.md"))
                entry = [entry, *({title(p): str(p)} for p in others if p.name != "README.md")]
            elif entry == str(COMMANDS):
                entry = [{"Overview": entry}, *command_pages]
            sections[-1].append({item[1]: entry})
    return tabs


def main(program: str, work: Path) -> None:
    pages = work / "pages"
    copy_pages(pages)
    with (pages / PYTHON).open("a") as page:
        page.write(PYTHON_MODULES)
    written = commands.write_pages(program, pages / COMMANDS)
    nav = navigation([{page.stem: str(page.relative_to(pages))} for page in written])
    settings = Path(__file__).with_name("config.yml").read_text()
    (work / "config.yml").write_text(f"{settings}\nnav: {json.dumps(nav)}\n")


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
