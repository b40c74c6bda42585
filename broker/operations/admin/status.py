"""Routes about the broker as a whole."""

from __future__ import annotations

import math
from operator import itemgetter

from broker.config import VERSION
from broker.core.service import Problem
from broker.core.state import Core
from broker.mqtt.listeners import Listeners
from broker.mqtt.server import MqttServer
from broker.operations.access_checks import refuses_everybody
from broker.operations.admin import metrics
from broker.operations.admin.access_files import AccessFileCheck
from broker.operations.admin.capacity import CapacityRoutes
from broker.operations.admin.controls import Controls
from broker.operations.admin.forwards import read_statuses
from broker.operations.admin.installation import DESCRIPTION, describe_installation
from broker.operations.admin.openapi import (
    BOOLEAN,
    INTEGER,
    NUMBER,
    STRING,
    array,
    in_cluster,
    nullable,
    record,
)
from broker.operations.admin.problems import ProblemFinder
from broker.operations.admin.queues import lags_by_queue
from broker.operations.admin.routing import API, Json, route
from broker.operations.node_requests import known_nodes
from broker.operations.sys_topics import current_values
from broker.queues.names import QUEUE
from broker.queues.service import QueueService
from broker.stats import SYS_PREFIX
from broker.transport.http11 import HttpError
from broker.web.http import Response

NODE = record(
    name=STRING,
    id=STRING,
    state={**STRING, "enum": ["live", "dead", "stopped", "unknown"]},
    clients=nullable(INTEGER),
    uptime=nullable(INTEGER),
    is_self=BOOLEAN,
)
STATUS = record(
    node=nullable(STRING),
    nodes=array(NODE),
    version=STRING,
    uptime=NUMBER,
    problem=nullable(STRING),
    warnings=array(STRING),
    problems=array(record(text=STRING, page=STRING)),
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
        access_files: AccessFileCheck | None,
    ) -> None:
        self._core = core
        self._cluster = core.cluster
        self._broker = broker
        self._mqtt_server = mqtt_server
        self._queues = queues
        self._capacity = capacity
        self._access_files = access_files
        self._listeners = next(each for each in core.services if isinstance(each, Listeners))
        self._problem_finder = ProblemFinder(core)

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
            result["nodes"] = sum(node["state"] == "live" for node in self._nodes())
        if warnings := self._warnings():
            result["warnings"] = warnings
        return result

    @route("GET", "/accepting", record(status=STRING), public=True, scope="node")
    async def get_accepting(self) -> Json:
        """Like `/ready`, but fail with 404. HAProxy then sends no new clients, and keeps the present ones."""
        if problem := self._problem():
            raise HttpError(404, problem)
        return {"status": "ready"}

    @route("GET", f"{API}/nodes", in_cluster(record(items=array(NODE)), warnings=array(STRING)), scope="node")
    async def list_nodes(self) -> Json:
        """List the nodes of the cluster. The list is empty for a single broker."""
        result: Json = {"items": self._nodes()}
        if self._access_files is not None:
            await self._access_files.compare()
        if warnings := self._cluster_warnings():
            result["warnings"] = warnings
        return result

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
            text += metrics.render_nodes(self._cluster.name, self._cluster.state, self._nodes())
        return Response(200, text.encode(errors="replace"), [("Content-Type", metrics.CONTENT_TYPE)])

    @route("GET", f"{API}/status", STATUS, scope="node")
    async def get_status(self) -> Json:
        """Return the statistics. `values` are keyed by their topic below `$SYS/broker/`.

        `problems` lists everything that is wrong now, including `problem` and `warnings`.
        """
        core = self._core
        return {
            "node": self._cluster.name if self._cluster else None,
            "nodes": self._nodes(),
            "version": VERSION,
            "uptime": core.clock() - core.stats.started_at,
            "problem": self._problem(),
            "warnings": self._warnings(),
            "problems": [each._asdict() for each in self._all_problems()],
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

    def _nodes(self) -> list[Json]:
        if self._cluster is None:
            return []
        is_cut_off = self._cluster.problem() is not None
        replaced = self._cluster.replaced_nodes()
        nodes = []
        for node in sorted(known_nodes(self._cluster), key=itemgetter("name", "id")):
            if node["id"] in replaced:
                continue
            description = {key: node.get(key) for key in NODE["properties"]}
            if is_cut_off:
                description["state"] = "unknown"
            if description["state"] == "live":
                description["uptime"] = max(0, int(self._core.store_time.now() - node["started_at"]))
            else:
                description["clients"] = None
            nodes.append(description)
        return nodes

    def _cluster_warnings(self) -> list[str]:
        if self._cluster is None or self._access_files is None:
            return []
        return [*self._cluster.warnings(), *self._access_files.warnings]

    def _warnings(self) -> list[str]:
        return [*self._capacity.warnings(), *self._cluster_warnings()]

    def _problem(self) -> str | None:
        if refuses_everybody(self._core):
            return "an ACL file admits no client"
        if self._cluster is not None:
            return self.transition() or self._cluster.problem() or self._capacity.problem()
        if self._core.journal.failure:
            return "the store cannot be written"
        return self.transition() or self._capacity.problem()

    def _all_problems(self) -> list[Problem]:
        problems = []
        if text := self._problem():
            problems.append(Problem(f"the broker is not ready: {text}"))
        problems += [Problem(text, "capacity") for text in self._capacity.warnings()]
        problems += map(Problem, self._cluster_warnings())
        nodes = self._nodes()
        live_names = {node["name"] for node in nodes if node["state"] == "live"}
        dead_names = {node["name"] for node in nodes if node["state"] == "dead"} - live_names
        problems += [Problem(f"the node {name!r} does not answer") for name in sorted(dead_names)]
        return [*problems, *self._problem_finder.find()]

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
