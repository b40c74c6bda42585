"""Reads the code blocks of the manual."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
JOURNEYS = ["home-assistant", "factory", "history", "fastapi", "commands", "django", "sensor-data"]


def blocks(path: Path, language: str) -> list[str]:
    """The fenced blocks of one language."""
    return _find_blocks(path.read_text(), language)


def section(path: Path, heading: str) -> str:
    """The text below a heading, with its subsections."""
    lines: list[str] = []
    level = 0  # of the heading, once it has been found
    is_code = False
    for line in path.read_text().splitlines(keepends=True):
        is_code ^= line.startswith("```")
        match = None if is_code else re.match(r"(#+) (.*)", line)
        if level and match and len(match[1]) <= level:
            break
        if level:
            lines.append(line)
        elif match and match[2] == heading:
            level = len(match[1])
    assert level, f"{path} has no heading {heading!r}"
    return "".join(lines)


def blocks_under(path: Path, heading: str, language: str) -> list[str]:
    """The fenced blocks of one language in a section."""
    return _find_blocks(section(path, heading), language)


def save_block(folder: Path, text: str) -> None:
    """Save a block in the file that its first line names: `# NAME`, `# add to NAME` or `# extend in NAME`."""
    if extension := re.match(r"# extend in (\S+)\n(.*\n)", text):
        name, heading = extension.groups()
        before, after = (folder / name).read_text().split(heading)
        (folder / name).write_text(before + text + after)
        return
    is_addition, name = re.match(r"# (add to )?(\S+)\n", text).groups()
    with open(folder / name, "a" if is_addition else "w") as file:
        file.write(text)


def _find_blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
