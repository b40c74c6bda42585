"""Check the settings, links and code in the documentation."""

from __future__ import annotations

import ast
import os
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker import Broker, ConfigError
from broker import config as settings
from broker.config import changed_settings, every_setting, load
from broker.config.reference import describe, regenerate
from broker.transport.address import DEFAULT_PORTS, MAX_UNIX_PATH_BYTES, parse_address
from docs.build import find_pages
from tests.project.manual import ROOT, blocks

DOCUMENTS = [*ROOT.glob("*.md"), *find_pages(), ROOT / "benchmarks/README.md"]
DOCUMENTS += [ROOT / "benchmarks/mqttload/README.md", ROOT / "tests/system/fuzz/README.md"]
CONFIGURATION = ROOT / "docs" / "reference/configuration.md"
TRANSPORTS = ROOT / "docs" / "operations/transports.md"
ids = [str(path.relative_to(ROOT)) for path in DOCUMENTS]


# ---- docs/reference/configuration.md


def test_settings_reference_is_current() -> None:
    text = CONFIGURATION.read_text()
    assert text == regenerate(text), "run: python -m broker.config.reference docs/reference/configuration.md"


def test_every_setting_has_a_description() -> None:
    described = {entry.key: entry.description for group in describe() for entry in group.entries}
    assert described.keys() >= {key for key, setting in every_setting().items() if not setting.table}
    assert [key for key, description in described.items() if not description] == []


def test_flag_variable_and_error_examples(tmp_path: Path) -> None:
    text = CONFIGURATION.read_text()
    flag = re.search(r"`--set (limits\.\S+)`", text)
    variable = re.search(r"`(PYBROKER_LIMITS\w+)=(\d+)`", text)
    assert flag and variable
    assert load(None, {}, [flag[1]]).limits.receive_maximum == 20
    assert load(None, {variable[1]: variable[2]}).limits.receive_maximum == 20
    assert f"`{settings.loading.CONFIG_VARIABLE}`" in text
    for word, value in settings.schema.SWITCH.items():
        assert not value or f"`{word}`" in text
    file = tmp_path / "broker.toml"
    file.write_text("[limits]\nrecieve_maximum = 20\n")
    with pytest.raises(ConfigError) as caught:
        load(file, {})
    assert f"pybroker: {str(caught.value).replace(str(file), 'broker.toml')}\n" in text


TOML = [
    pytest.param(block, id=f"{path.stem}-{number}")
    for path in sorted(DOCUMENTS)
    for number, block in enumerate(blocks(path, "toml"))
    if not block.startswith(("[[rule]]", "builtin", "[tool."))  # decoding rules and pyproject.toml
]


@pytest.mark.parametrize("block", TOML)
def test_toml_examples_load(block: str, tmp_path: Path) -> None:
    file = tmp_path / "broker.toml"
    file.write_text(block.replace("PUT YOUR TOKEN HERE", "0123456789abcdef"))
    changed = changed_settings(load(file, {}))
    written = dict(flat(tomllib.loads(block)))
    assert changed.keys() == {key for key, value in written.items() if value != every_setting()[key].default}


def flat(table: dict[str, object], prefix: str = "") -> Iterator[tuple[str, object]]:
    for name, value in table.items():
        yield from flat(value, f"{prefix}{name}.") if isinstance(value, dict) else [(prefix + name, value)]


# ---- docs/operations/transports.md


def test_documented_addresses_have_their_ports() -> None:
    table = dict(re.findall(r"^\| `(\w+)://.* \| (\d+) \|$", TRANSPORTS.read_text(), re.MULTILINE))
    assert {scheme: int(port) for scheme, port in table.items()} == DEFAULT_PORTS
    assert f"{MAX_UNIX_PATH_BYTES} bytes on Linux" in TRANSPORTS.read_text()
    for url in re.findall(r"`((?:tcp|tls|ws|wss)://[^`/]+)`", TRANSPORTS.read_text()):
        if url != "tcp://host:port" and ":port" not in url:
            parse_address(url)


# ---- every document


def anchors(path: Path) -> set[str]:
    prose = re.sub(r"^```.*?^```", "", path.read_text(), flags=re.MULTILINE | re.DOTALL)
    headings = re.findall(r"^#+ (.*)$", prose, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("path", DOCUMENTS, ids=ids)
def test_links_resolve(path: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", path.read_text()):
        if re.match(r"[a-z]+:", target):
            continue
        file, _, anchor = target.partition("#")
        there = Path(os.path.normpath(path.parent / file)) if file else path
        assert there.exists() and there.is_relative_to(ROOT), f"{path.name}: {target}"
        assert not anchor or anchor in anchors(there), f"{path.name}: {target}"


@pytest.mark.parametrize("path", DOCUMENTS, ids=ids)
def test_python_examples_compile(path: Path) -> None:
    for block in blocks(path, "python"):
        compile(block, path.name, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def test_documented_methods_exist() -> None:
    for path in DOCUMENTS:
        for name in re.findall(r"\bbroker\.(\w+)\(", path.read_text()):
            assert hasattr(Broker, name), f"{path.name}: broker.{name}()"


@pytest.mark.parametrize("path", DOCUMENTS, ids=ids)
def test_documented_settings_exist(path: Path) -> None:
    names = "|".join(settings.sections())
    for key in re.findall(rf"`(?:--set )?((?:{names})\.[a-z_0-9]+)(?:=[^`]*)?`", path.read_text()):
        assert key in every_setting() or key.endswith("_") or key.split(".")[1] in ("md", "py", "toml"), key


# ---- the whole tree

GENERATED = {".git", ".venv", "node_modules", "__pycache__", "build", "dist", ".fuzz"}
# Split, so that this file does not find itself.
MACHINE = re.compile(r"(?<![\w.\-~/])/(?:wo" r"rk|ro" r"ot|ho" r"me/\w+|Us" r"ers/\w+)/|/tm" r"p/")


def tree() -> Iterator[Path]:
    """Yield the project's files, skipping build output and caches."""
    waiting = [ROOT]
    while waiting:
        for path in waiting.pop().iterdir():
            made = (
                path.name in GENERATED
                or path.name.endswith((".egg-info", "_cache"))
                or path.name == ".hypothesis"
            )
            if not made:
                waiting += [path] if path.is_dir() and not path.is_symlink() else []
                yield from [path] if path.is_file() else []


def test_no_machine_specific_paths() -> None:
    seen = 0
    for path in tree():
        data = path.read_bytes()
        if b"\0" in data[:8192]:
            continue  # a program that was built here
        text = data.decode("utf-8", "replace")
        found = MACHINE.search(text)
        assert found is None, (
            f"{path.relative_to(ROOT)}: {text[max(0, found.start() - 30) : found.end() + 30]!r}"
        )
        seen += 1
    assert seen > 100
