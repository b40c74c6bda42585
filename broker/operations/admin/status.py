"""Routes about the broker as a whole."""

from __future__ import annotations

import math

from broker.config import VERSION
from broker.core.service import Problem
from broker.core.state import Core
from broker.mqtt.listeners import Listeners
from broker.mqtt.server import MqttServer
from broker.operations.access_checks import refuses_everybody
from broker.operations.admin import metrics
from broker.operations.admin.capacity import CapacityRoutes
from broker.operations.admin.controls import Controls
from broker.operations.admin.forwards import read_statuses
from broker.operations.admin.installation import DESCRIPTION, describe_installation
from broker.operations.admin.names import NAMES, describe_names
from broker.operations.admin.node_list import NODE, NodeRoutes
from broker.operations.admin.openapi import (
    INTEGER,
    NUMBER,
    STRING,
    array,
    in_cluster,
    nullable,
    record,
)
from broker.operations.admin.other_problems import OtherNodesProblems
from broker.operations.admin.problems import ProblemFinder
from broker.operations.admin.queues import lags_by_queue
from broker.operations.admin.routing import API, Json, route
from broker.operations.sys_topics import current_values
from broker.queues.names import QUEUE
from broker.queues.service import QueueService
from broker.stats import SYS_PREFIX
from broker.transport.http11 import HttpError
from broker.web.http import Response

STATUS = record(
    node=nullable(STRING),
    nodes=array(NODE),
    version=STRING,
    uptime=NUMBER,
    problem=nullable(STRING),
    warnings=array(STRING),
    problems=array(record(text=STRING, page=STRING, names=NAMES)),
    forwards=array(STRING),
    listeners=array(STRING),
    memory_limit=INTEGER,
    values={"type": "object", "additionalProperties": {"type": ["number", "string"]}},
    drops=array(record(reason=STRING, count=INTEGER, cause=STRING)),
)
FLUSHED = record(unwritten=INTEGER)
FLUSH_SECONDS = 5.0
READINESS = in_cluster(record(status=STRING), nodes=INTEGER, warnings=array(STRING))


class StatusRoutes:
    def __init__(
        self,
        core: Core,
        broker: Controls,
        mqtt_server: MqttServer,
        queues: QueueService,
        capacity: CapacityRoutes,
        nodes: NodeRoutes,
    ) -> None:
        self._core = core
        self._cluster = core.cluster
        self._broker = broker
        self._mqtt_server = mqtt_server
        self._queues = queues
        self._capacity = capacity
        self._nodes = nodes
        self._listeners = next(each for each in core.services if isinstance(each, Listeners))
        self._problem_finder = ProblemFinder(core)
        self.other_nodes = OtherNodesProblems(core, self._find_problems_for_others)

    @route("GET", "/health", record(status=STRING), public=True, scope="node")
    async def get_health(self) -> Json:
        """Succeed as long as the broker's event loop responds."""
        return {"status": "ok"}

    @route("GET", "/ready", READINESS, public=True, scope="node")
    async def get_readiness(self) -> Json:
        """Succeed if the broker accepts clients and can write to its store. `nodes` counts live nodes.

        `warnings` is present if memory or disk is short, if there is no room for new clients, or if a NATS
        server lacks its copy of a cluster's data.
        """
        if problem := self._problem():
            raise HttpError(503, problem)
        result: Json = {"status": "ready"}
        if self._cluster is not None:
            result["nodes"] = sum(node["state"] in ("live", "silent") for node in self._nodes.describe())
        if warnings := self._warnings():
            result["warnings"] = warnings
        return result

    @route("GET", "/accepting", record(status=STRING), public=True, scope="node")
    async def get_accepting(self) -> Json:
        """Like `/ready`, but fail with 404. HAProxy then sends no new clients, and keeps the present ones."""
        if problem := self._problem():
            raise HttpError(404, problem)
        return {"status": "ready"}

    @route("GET", "/metrics", STRING, scope="node")
    async def get_metrics(self) -> Response:
        """Return the statistics in the Prometheus text format."""
        lags = await lags_by_queue(self._queues.logs)
        text = metrics.render(self._values(), lags, self._core.budget.maximum)
        waiting = self._queues.waiting_jobs.totals()
        text += metrics.render_waiting_jobs({name.removeprefix(QUEUE): waiting[name] for name in waiting})
        text += metrics.render_forwards([each.destination for each in read_statuses(self._core)])
        text += metrics.render_problems(len(self._all_problems()))
        text += metrics.render_backlogs(self._mqtt_server.backlogs.largest())
        if self._cluster is not None:
            text += metrics.render_nodes(self._cluster.name, self._cluster.state, self._nodes.describe())
        return Response(200, text.encode(errors="replace"), [("Content-Type", metrics.CONTENT_TYPE)])

    @route("GET", f"{API}/status", STATUS, scope="node")
    async def get_status(self) -> Json:
        """Return the statistics. `values` are keyed by their topic below `$SYS/broker/`.

        `problems` lists everything that is wrong now, including `problem` and `warnings`. In a cluster, it
        includes the problems of the other nodes. `names` has what a problem mentions.
        """
        core = self._core
        return {
            "node": self._cluster.name if self._cluster else None,
            "nodes": self._nodes.describe(),
            "version": VERSION,
            "uptime": core.clock() - core.stats.started_at,
            "problem": self._problem(),
            "warnings": self._warnings(),
            "problems": [
                {"text": each.text, "page": each.page, "names": describe_names(each.names, each.text)}
                for each in self._all_problems()
            ],
            "forwards": [each.name for each in core.config.forwards],
            "listeners": self._broker.addresses,
            "memory_limit": core.budget.maximum,
            "values": self._values(),
            "drops": [
                {"reason": reason, "count": count, "cause": core.publishing.drop_reporter.explain(reason)}
                for reason, count in core.stats.dropped.most_common()
            ],
        }

    @route("GET", f"{API}/installation", DESCRIPTION, scope="node")
    async def get_installation(self) -> Json:
        """Say how the broker was started. `settings` is null, except through the control socket."""
        return describe_installation(self._core)._asdict()

    @route("POST", f"{API}/flush", FLUSHED, scope="node")
    async def flush(self) -> Json:
        """Write the retained values that are only in memory, as a backup needs.

        `unwritten` counts the messages that still wait, because the disk does not take them.
        """
        core = self._core
        if core.retained.rows is not None:
            core.retained.rows.end_delays()
        await core.journal.catch_up()
        await core.journal.drain(FLUSH_SECONDS)
        return {"unwritten": core.journal.unsynced()[0]}

    def transition(self) -> str | None:
        """Return a description if the broker is starting or stopping."""
        if not self._mqtt_server.accepting:
            return "the broker is stopping"
        if not self._listeners.is_started:
            return "the broker is starting"
        return None

    def _warnings(self) -> list[str]:
        return [*self._capacity.warnings(), *self._nodes.warnings()]

    def _problem(self) -> str | None:
        if refuses_everybody(self._core):
            return "an ACL file admits no client"
        if self._cluster is not None:
            return self.transition() or self._cluster.problem() or self._capacity.problem()
        if self._core.journal.failure:
            return "the store cannot be written"
        return self.transition() or self._capacity.problem()

    def _find_own_problems(self) -> list[Problem]:
        problems = []
        if text := self._problem():
            problems.append(Problem(f"the broker is not ready: {text}"))
        problems += [Problem(text, "capacity") for text in self._capacity.warnings()]
        return [*problems, *self._nodes.problems(), *self._problem_finder.find()]

    def _find_problems_for_others(self) -> list[Problem]:
        """A start or a stop is no problem of the cluster."""
        return [] if self.transition() else self._find_own_problems()

    def _all_problems(self) -> list[Problem]:
        own = self._find_own_problems()
        return [*own, *self.other_nodes.besides(own)]

    def _values(self) -> dict[str, float | str]:
        self._mqtt_server.backlogs.refresh()
        values = current_values(self._core)
        return {topic.removeprefix(SYS_PREFIX): _parse_number(text) for topic, text in values.items()}


def _parse_number(text: str) -> float | str:
    try:
        number = float(text)
    except ValueError:
        return text
    if not math.isfinite(number):
        return text
    return int(text) if text.isdecimal() else number
