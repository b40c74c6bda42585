"""Finds block lists that compare `client.address`, which has a port and so equals no IP address.

The search reads the function's source text and runs none of it. It does not follow the value into a call.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections import Counter
from collections.abc import Callable, Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any

COLLECTIONS = (set, frozenset, list, tuple, dict)
ADDRESS_TYPES = (str, IPv4Address, IPv6Address)


def find_address_comparison(name: str, function: Callable[..., Any], client: str, *, is_login: bool) -> str:
    """Return the text of the mistake, or "". *client* is the parameter that gets the ClientInfo.

    Set *is_login* if the function sees new connections. No earlier call can have noted their ports, so only a
    known list of names, such as those of serial ports, is a proper place to look up their addresses.
    """
    inner = inspect.unwrap(function)
    code = getattr(inner, "__code__", None)
    if code is None or "address" not in code.co_names:
        return ""
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(code)))
        variables = inspect.getclosurevars(inner)
    except (OSError, SyntaxError, ValueError):  # no source text, or a variable that has no value yet
        return ""
    scope = {**variables.globals, **variables.nonlocals}
    if inspect.ismethod(function):
        scope[code.co_varnames[0]] = function.__self__
    class_name = code.co_qualname.rpartition(".")[0].rpartition(".")[2]
    for other, is_lookup in _find_comparisons(tree, client):
        value = _resolve(other, scope, class_name)
        members = list(value) if isinstance(value, COLLECTIONS) else [value]
        members = [each for each in members if isinstance(each, ADDRESS_TYPES)]
        if any(map(_is_ip_address, members)) or (is_login and is_lookup and not members):
            return (
                f"{name} compares {client}.address with {ast.unparse(other):.60}. That value has a port, as "
                f"in 10.0.0.7:50312, so it equals no IP address. Compare {client}.host instead."
            )
    return ""


def _find_comparisons(tree: ast.AST, client: str) -> Iterator[tuple[ast.expr, bool]]:
    """Yield each expression that the address is compared with, and whether the operator is `in`."""
    nodes = list(ast.walk(tree))
    spellings = {f"{client}.address"}
    stores = Counter(each.id for each in nodes if isinstance(each, ast.Name) and type(each.ctx) is ast.Store)
    for node in nodes:
        if isinstance(node, ast.Assign) and ast.unparse(node.value) == f"{client}.address":
            spellings.update(name for name in map(ast.unparse, node.targets) if stores[name] == 1)
    for node in nodes:
        if not isinstance(node, ast.Compare):
            continue
        is_lookup = isinstance(node.ops[0], ast.In | ast.NotIn)
        if ast.unparse(node.left) in spellings:
            yield node.comparators[0], is_lookup
        elif ast.unparse(node.comparators[0]) in spellings and not is_lookup:
            yield node.left, False


def _resolve(node: ast.expr, scope: dict[str, Any], class_name: str) -> Any:
    """Return the present value of a literal, a variable or an attribute, or None if it is unknown."""
    if isinstance(node, ast.Constant):
        return node.value
    if isinstance(node, ast.Name):
        return scope.get(node.id)
    if isinstance(node, ast.Set | ast.List | ast.Tuple):
        return [_resolve(each, scope, class_name) for each in node.elts]
    if isinstance(node, ast.Attribute):
        prefix = f"_{class_name.lstrip('_')}" if node.attr.startswith("__") else ""
        return inspect.getattr_static(_resolve(node.value, scope, class_name), prefix + node.attr, None)
    return None


def _is_ip_address(value: object) -> bool:
    try:
        ip_address(str(value))
    except ValueError:
        return False
    return True
