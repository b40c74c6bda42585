"""Run the tests of a single broker's features on a cluster.

Each `Broker` that such a test creates becomes two nodes. The first has the test's handlers. Successive
connections and `publish` calls go to different nodes. A test that is added to one of `MODULES` runs here too.
"""

import asyncio
import functools
import importlib
import inspect
import itertools
import re
import sys
from collections import ChainMap
from dataclasses import replace

import pytest

from broker import Broker
from broker.app.service import HandlerService
from tests.auth.conftest import folder as folder
from tests.auth.test_sql import database as database
from tests.auth.test_token_rules import service as service
from tests.cluster.test_as_one_broker import Totals

MODULES = [
    "operations.test_devices",
    "app.test_login",
    "auth.test_sql",
    "auth.test_token_rules",
    "app.test_dead_letters",
    "queues.test_dead_letters",
    "app.test_backlogs",
]
SHORT = {
    "test_events_are_ordered_escaped_and_subject_to_the_acl",
    "test_permissions_stay_with_an_offline_session_across_restarts",
    "test_changed_rules_are_stored_with_the_session",
    "test_dead_letters_are_a_problem_across_restarts_until_they_are_retried",
    "test_backlog_and_dead_letters_follow_a_filter_that_is_split",
}
SINGLE_BROKER_ONLY = {
    # docs/reference/cluster-rules.md says that each node has these to itself.
    "test_repeated_refusals_are_one_row",
    "test_one_time_clients_do_not_displace_devices",
    "test_failed_query_is_an_outage_that_quotes_no_name",
    "test_keys_at_a_url_rotate_and_outlast_an_outage",
    "test_services_get_every_message_and_a_clash_is_reported",
    # These look into the store file.
    "test_qos_0_message_is_written_only_if_it_is_not_handled_promptly",
    "test_dead_letter_outlives_the_expiry_of_its_job",
    # This sets the size of a single broker's window.
    "test_backlog_on_many_topics_is_refilled_in_few_passes_with_pauses",
}
OTHER_DATABASES = re.compile("postgresql|mariadb")


class Node(Broker):
    """Uses the cluster that `find_cluster` returns for the path of its store, instead of that store."""

    find_cluster = None

    def _assemble(self, recipe):
        if not recipe.config.cluster.enabled:
            cluster = self.find_cluster(recipe.resolved_config.store.path)
            read = recipe.read_settings

            def join(config):
                return replace(config, cluster=cluster, store=replace(config.store, path=""))

            recipe = replace(
                recipe,
                config=join(recipe.config),
                resolved_config=join(recipe.resolved_config),
                read_settings=read and (lambda: join(read())),
            )
        super()._assemble(recipe)


class TwoNodes(Node):
    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self._other = Node.__new__(Node)
        self._other.find_cluster = lambda path: self.config.cluster
        self._other.__init__(*args, **options)
        self._nodes = (super(), self._other)
        self._connections = itertools.cycle(self._nodes)
        self._publishers = itertools.cycle(self._nodes[::-1])
        self._publisher = None
        self._publish_calls = 0  # those that overlap use one node, which keeps them in order

    @property
    def addresses(self):
        return next(self._connections).addresses

    @property
    def listeners(self):
        return next(self._connections).listeners

    @property
    def clients(self):
        return ChainMap(*(node.clients for node in self._nodes))

    @property
    def stats(self):
        return Totals(self._nodes)

    def login(self, function):
        self._other.login(super().login(function))
        return function

    async def start(self, **options):
        await super().start(**options)
        await self._other.start(**options)

    async def stop(self):
        await asyncio.gather(*(node.stop() for node in self._nodes))

    async def publish(self, *args, **options):
        """Return once both nodes have routed the message."""
        if waiting := [
            each.subscribed for each in self._service(HandlerService).runners if not each.subscribed.done()
        ]:
            await asyncio.wait(waiting)  # of handlers that were added after the start
        if not self._publish_calls:
            self._publisher = next(self._publishers)
        self._publish_calls += 1
        try:
            result = await self._publisher.publish(*args, **options)
        finally:
            self._publish_calls -= 1
        await self._other._core.cluster.log.catch_up()
        await self._core.cluster.log.catch_up()
        return result

    async def sweep(self):
        for node in self._nodes:
            await node.sweep()

    async def reload(self, config=None):
        await self._other.reload(config)
        return await super().reload(config)

    async def list_sessions(self):
        return [each for node in self._nodes for each in await node.list_sessions()]

    async def list_devices(self):
        return [each for node in self._nodes for each in await node.list_devices()]


@pytest.fixture(autouse=True)
def two_nodes(make_cluster, monkeypatch, folder):
    cluster = make_cluster()
    prefixes = {}

    def find_cluster(self, path):
        """Brokers with the same store have the same data."""
        prefix = prefixes.setdefault(path or object(), f"mq{len(prefixes)}")
        return cluster.config(prefix=prefix, log_bytes=16 << 20).cluster

    monkeypatch.setattr(Node, "find_cluster", find_cluster)
    for name, module in tuple(sys.modules.items()):
        is_test = name.startswith("tests.") and not name.startswith("tests.cluster")
        if is_test and vars(module).get("Broker") is Broker:
            monkeypatch.setattr(module, "Broker", TwoNodes)


def copy_test(test):
    """Return a copy with only the first case of each parameter, because starting two nodes takes a while."""

    @functools.wraps(test)
    def copy(*args, **fixtures):
        test(*args, **fixtures)

    copy.pytestmark = [] if test.__name__ in SHORT else [pytest.mark.full.mark]
    for mark in getattr(test, "pytestmark", ()):
        if mark.name == "parametrize":
            names, values = mark.args
            mark = pytest.mark.parametrize(
                names, list(values)[:1], indirect=mark.kwargs.get("indirect", False)
            ).mark
        copy.pytestmark.append(mark)
    return copy


def applies(name, test):
    """Leave out the tests that run no broker in their own event loop, or need a database server."""
    if not name.startswith("test_") or name in SINGLE_BROKER_ONLY or not hasattr(test, "__wrapped__"):
        return False
    first_cases = str(
        [list(mark.args[1])[:1] for mark in getattr(test, "pytestmark", ()) if mark.name == "parametrize"]
    )
    return not OTHER_DATABASES.search(first_cases + str(inspect.signature(test)))


def collect(module_name):
    members = vars(importlib.import_module(f"tests.{module_name}"))
    tests = {name: staticmethod(copy_test(test)) for name, test in members.items() if applies(name, test)}
    return type("Tests", (), tests)


globals().update({f"Test_{name.replace('.test_', '_')}": collect(name) for name in MODULES})
