"""Adds the problems of the other nodes of a cluster to this node's list.

They are fetched in the background, so that `/status` and `/metrics` never wait for another node.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress

from broker.core.cluster import ClusterNode
from broker.core.service import Name, Problem
from broker.core.slices import Step
from broker.core.state import Core
from broker.errors import BrokerError
from broker.operations.node_requests import READ_SECONDS
from broker.runtime.diagnostics import quote

COMMAND = "problems"
CHECK_SECONDS = 5


def locate(problem: str, nodes: list[str]) -> str:
    return f"on node{'s' * (len(nodes) > 1)} {', '.join(map(quote, sorted(nodes)))}, {problem}"


class OtherNodesProblems:
    """*find_own* returns what this node tells the others."""

    def __init__(self, core: Core, find_own: Callable[[], list[Problem]]) -> None:
        self._cluster = core.cluster
        self._find_own = find_own
        self._check_at = 0.0
        self._by_node: dict[str, list[Problem]] = {}  # by ID
        if self._cluster is not None:
            self._cluster.on_command(COMMAND, self._answer)

    def besides(self, own: list[Problem]) -> Iterator[Problem]:
        """Yield the problems that are not among *own*, each once and with the nodes that have it."""
        known = {problem.text for problem in own}
        nodes_by_problem: dict[Problem, list[str]] = {}
        for node in () if self._cluster is None else self._cluster.describe_nodes():
            for problem in self._by_node.get(node["id"], ()):
                if node["state"] == "live" and problem.text not in known:
                    nodes_by_problem.setdefault(problem, []).append(node["name"])
        for problem, nodes in nodes_by_problem.items():
            names = (*(Name("node", name) for name in nodes), *problem.names)
            yield Problem(locate(problem.text, nodes), problem.page, names)

    def sweep(self, now: float) -> Iterator[Step]:
        if self._cluster is not None and now >= self._check_at:
            self._check_at = now + CHECK_SECONDS
            yield self._check(self._cluster)

    async def _check(self, cluster: ClusterNode) -> None:
        answers = {}
        with suppress(BrokerError):  # this node is not part of the cluster now, and reports that
            answers = await cluster.ask_all(COMMAND, timeout=READ_SECONDS)
        self._by_node = {node_id: _decode(answer) for node_id, answer in answers.items()}

    async def _answer(self, request: bytes) -> bytes:
        unshared = [(each.text, each.page, each.names) for each in self._find_own() if not each.is_shared]
        return json.dumps(unshared).encode()


def _decode(answer: bytes) -> list[Problem]:
    return [
        Problem(text, page, tuple(Name(*each) for each in names)) for text, page, names in json.loads(answer)
    ]
