"""The table of drop reasons agrees with the code that reports drops, and with the manual."""

import ast
import re
from collections.abc import Iterator

from broker.core.drop_reporter import DROP_REASONS
from tests.project.manual import ROOT, section
from tests.support.peer import memory_broker, run_async

# The position of the reason in a call. A function that passes its last parameter on to these is found too.
REPORTERS = {"dropped": 2, "_dropped": 2, "drop": 1, "stats.drop": 0, "Obsolete": 0}
# Expressions that `Sources` cannot follow, and the function whose result they hold.
INDIRECT = {"refused[topic_of(delivery)]": "drop_reason"}


class Sources:
    """Follows the reason of each reported drop back to its strings. Functions are matched by name."""

    def __init__(self) -> None:
        self.functions = [
            (path.relative_to(ROOT).as_posix(), node)
            for path in sorted((ROOT / "broker").rglob("*.py"))
            if path.parent.name != "testing"  # its `drop` ends a connection
            if re.search("drop|Obsolete", text := path.read_text())
            for node in ast.walk(ast.parse(text))
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        ]

    def reported(self) -> Iterator[str]:
        for path, function in self.functions:
            for name, arguments in calls_in(function):
                position = next((REPORTERS[each] for each in endings(name) if each in REPORTERS), None)
                if position is not None and position < len(arguments):
                    yield from self.values(path, function, arguments[position])

    def values(self, path, function, node) -> Iterator[str]:
        match node:
            case ast.Constant(value=str(text)):
                yield text
            case ast.IfExp(body=first, orelse=second) | ast.BoolOp(values=[first, second]):
                yield from self.values(path, function, first)
                yield from self.values(path, function, second)
            case ast.Name(id="QUEUE" | "DISK" | "SPILL"):
                pass  # the other results of `room.place`
            case ast.Name(id=name):
                yield from self.variable(path, function, name)
            case ast.Call(func=ast.Name(id="str")) if path == "broker/bridge/outbox.py":
                pass  # the text of an `Obsolete`
            case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)) | ast.Attribute(attr=name):
                yield from self.results(name)
            case _:
                assert ast.unparse(node) in INDIRECT, f"{path}:{node.lineno}: cannot follow this drop reason"
                yield from self.results(INDIRECT[ast.unparse(node)])

    def variable(self, path, function, name) -> Iterator[str]:
        assigned = [
            node.value
            for node in own_nodes(function)
            if isinstance(node, ast.Assign | ast.AnnAssign | ast.NamedExpr)
            and ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target) == name
        ]
        is_parameter = name in [each.arg for each in function.args.args]
        assert assigned or is_parameter, f"{path}: cannot follow the drop reason {name} in {function.name}"
        for value in assigned:
            if isinstance(value, ast.BoolOp) and ast.unparse(value.values[0]) == name:
                value = value.values[1]
            yield from self.values(path, function, value)
        if is_parameter and function.name not in REPORTERS:
            yield from self.passed(path, function)

    def passed(self, path, callee) -> Iterator[str]:
        """Yield the last argument of each call that gives *callee* all of its parameters."""
        count = len([each for each in callee.args.args if each.arg != "self"])
        for other_path, function in self.functions:
            if other_path == path or not callee.name.startswith("_"):
                for name, arguments in calls_in(function):
                    if callee.name in endings(name) and len(arguments) == count:
                        yield from self.values(other_path, function, arguments[-1])

    def results(self, name) -> Iterator[str]:
        found = [(path, function) for path, function in self.functions if function.name == name]
        assert found, f"cannot follow the drop reason {name}"
        for path, function in found:
            for node in own_nodes(function):
                if isinstance(node, ast.Return):
                    yield from self.values(path, function, node.value)


def own_nodes(parent) -> Iterator[ast.AST]:
    """Yield the nodes below *parent*, without those of nested functions."""
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node
            yield from own_nodes(node)


def calls_in(function) -> Iterator[tuple[str, list[ast.expr]]]:
    for node in own_nodes(function):
        if isinstance(node, ast.Call):
            arguments = [*node.args, *(each.value for each in node.keywords)]
            called = arguments.pop(0) if ast.unparse(node.func) == "partial" else node.func
            yield ast.unparse(called), arguments


def endings(name: str) -> tuple[str, str]:
    parts = name.split(".")
    return ".".join(parts[-2:]), parts[-1]


def test_table_has_exactly_the_reasons_that_the_code_reports():
    assert set(Sources().reported()) - {""} == set(DROP_REASONS)


def test_manual_lists_exactly_the_reasons_of_the_table():
    text = section(ROOT / "docs/reference/hook-rules.md", "Reasons of `on_dropped`")
    first_cells = "".join(re.findall(r"^\|([^|]*)\|", text, re.MULTILINE))
    assert sorted(re.findall(r"`(\w+)`", first_cells)) == sorted(DROP_REASONS)


@run_async
async def test_reason_without_a_row_is_logged_and_counted(caplog):
    async with memory_broker() as broker:
        broker._core.dropped("c", None, "homemade")
        assert broker.stats.dropped == {"homemade": 1}
    assert [(each.levelname, each.message) for each in caplog.records] == [
        ("WARNING", "dropped a message on an unknown topic for client 'c': homemade [homemade]")
    ]
