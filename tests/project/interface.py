"""Describe the public interface of the `broker` package on the import path.

To record a release, run this file with that release on PYTHONPATH, and pass a new file in releases/. The file
gets the entries that earlier releases do not have.
"""

import contextlib
import dataclasses
import enum
import importlib
import inspect
import io
import json
import pkgutil
import re
import sys
from operator import attrgetter
from pathlib import Path

import broker
from broker.__main__ import main
from broker.config import Between, Config, every_setting

MODULES = re.compile(r"broker\.(errors|config|hook\.base|packet\.[a-z]\w*|hook\.log\.\w+)")
SPECIAL_METHODS = {"__aenter__", "__aexit__", "__aiter__", "__anext__", "__enter__", "__exit__"}


def public_names():
    yield "broker.__main__:main"
    yield "broker.client:Client"
    yield from (f"broker:{name}" for name in broker.__all__)
    pages = sorted((Path(broker.__file__).parents[1] / "docs").rglob("api*.md"))
    assert pages or broker.__version__ == "0.1.0", "the manual has no API pages"
    for path in re.findall(r"^<!-- api: (broker[\w.]+)", "".join(map(Path.read_text, pages)), re.MULTILINE):
        if path.count(".") > 1:
            yield ":".join(path.rsplit(".", 1))
    for info in pkgutil.walk_packages(broker.__path__, "broker."):
        if not MODULES.fullmatch(info.name):
            continue
        module = importlib.import_module(info.name)
        assigned = re.findall(r"^(\w+)(?::.*)? = ", inspect.getsource(module), re.MULTILINE)
        for name, value in vars(module).items():
            is_own = name in assigned or getattr(value, "__module__", "").startswith(info.name)
            if is_own and not name.startswith("_") and name != "log":
                yield f"{info.name}:{name}"


def members(cls):
    names = set()
    for base in cls.__mro__:
        if (base.__module__ or "").startswith(("broker", "spark.")):
            names |= vars(base).keys() | inspect.get_annotations(base).keys()
    return sorted(name for name in names if not name.startswith("_") or name in SPECIAL_METHODS)


def parameters(function):
    """Return {"positional": [...], "keyword": [...]}, where an item is "name" or "name=default"."""
    found = {"positional": [], "keyword": []}
    for each in inspect.signature(function).parameters.values():
        text = str(each.replace(annotation=each.empty, default=each.empty))
        if each.default is not each.empty:
            is_simple = isinstance(each.default, int | float | str | bytes | None)
            text += f"={each.default!r}" if is_simple else "=..."
        found["keyword" if each.kind >= each.KEYWORD_ONLY else "positional"].append(text)
    return found


def describe(value):
    if isinstance(value, enum.Enum):
        return {"value": value.value}
    if inspect.isfunction(value) or inspect.ismethod(value):
        return {"async": inspect.iscoroutinefunction(value), **parameters(value)}
    if not inspect.isclass(value):
        return {}
    found = {"members": members(value)}
    if issubclass(value, Exception):
        found["bases"] = [base.__name__ for base in value.__mro__[1:-3]]
    has_constructor = (
        dataclasses.is_dataclass(value) or issubclass(value, tuple) or inspect.isfunction(value.__init__)
    )
    if has_constructor and not issubclass(value, enum.Enum | broker.config.Section):
        found |= parameters(value)
    return found


def names(paths):
    found = {}
    seen = []
    for name in paths:
        value = pkgutil.resolve_name(name)
        only_the_name = name == "broker.client:Client" or any(value is each for each in seen)
        seen.append(value)
        found[name] = {} if only_the_name else describe(value)
        for member in found[name].get("members", ()):
            if description := describe(getattr(value, member, None)):
                found[f"{name}.{member}"] = description
    return found


def settings():
    """Return each setting's default, and values that it must accept: its bounds or its choices."""
    found = {}
    for key, setting in every_setting().items():
        accepts = re.findall(r'"(.*?)"', str(setting.rule)) if str(setting.rule).startswith("one of") else []
        if isinstance(setting.rule, Between):
            accepts = [min(bound, 2**62) for bound in setting.rule]
        found[key] = {"default": attrgetter(key)(Config()), "accepts": accepts}
    return found


def help_text(command):
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.suppress(SystemExit):
        main([*command.split(), "--help"])
    return output.getvalue()


def commands(parent=""):
    yield parent
    listing = re.search(r"^  [\w|]+\n((?:    .*\n)+)", help_text(parent), re.MULTILINE)
    for name in re.findall(r"^    ([a-z][a-z-]*)", listing[1] if listing else "", re.MULTILINE):
        yield from commands(f"{parent} {name}".strip())


def flags(command):
    option_lines = re.findall(r"^  (-.*?)(?:  |$)", help_text(command), re.MULTILINE)
    return sorted(re.findall(r"(?<!\S)--?[A-Za-z][a-z-]*", " ".join(option_lines)))


def write_record(target, **parts):
    """Write the entries of each kind that the records of other releases lack."""
    earlier = [file for file in target.parent.glob("*.jsonl") if file != target]
    known = {line for file in earlier for line in file.read_text().splitlines()}
    lines = [json.dumps([kind, *entry]) for kind, entries in parts.items() for entry in entries.items()]
    target.write_text("".join(f"{line}\n" for line in lines if line not in known))


if __name__ == "__main__":
    write_record(
        Path(sys.argv[1]),
        name=names(public_names()),
        setting=settings(),
        command={each: flags(each) for each in commands()},
    )
