"""Build a broker's Core, built-in hooks and services from its Config.

An optional feature is imported where it is enabled, so that other brokers do not pay for it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Protocol, runtime_checkable

from broker.app.application import Router
from broker.broadcast.service import BroadcastService
from broker.config import VERSION, Config
from broker.config.limits import maximum_qos2_3x, maximum_stored_bytes
from broker.core.absent_members import AbsentMembers, RemovedMembers
from broker.core.access import Access
from broker.core.admission import Admission
from broker.core.ban_service import BanService
from broker.core.bans import BanTable
from broker.core.bridge_states import BridgeStates
from broker.core.device_events import DeviceEvents
from broker.core.distribution import LocalDistributor
from broker.core.drop_reporter import DropReporter
from broker.core.hook_retained import HookRetainedStore
from broker.core.housekeeping import Housekeeping
from broker.core.pending import PendingMessages
from broker.core.publishing import PublishPipeline
from broker.core.rate_limits import TakeoverLimiter
from broker.core.replies import ReplyTopics
from broker.core.revocation import check_paged_messages
from broker.core.rewind_notice import RewindNotice
from broker.core.router import DropCallback, MessageRouter
from broker.core.service import Service
from broker.core.sink import SinkRegistry
from broker.core.slices import Slicer
from broker.core.state import Core
from broker.core.subscriptions import Subscriptions
from broker.hook.base import HookBase
from broker.hook.hooks import Hooks
from broker.hook.inspection import check_hooks
from broker.hook.login import REPLY_PREFIX
from broker.hook.payload_limit import PayloadLimit
from broker.mqtt.client import Client
from broker.mqtt.handlers.connect import limit_properties
from broker.mqtt.listeners import Listeners
from broker.mqtt.server import MqttServer
from broker.mqtt.state import MqttState
from broker.operations.certificate_watch import CertificateWatch
from broker.operations.sys_topics import SysTopics
from broker.operations.topic_rules import enforce, read_sources
from broker.packet.message import Message
from broker.packet.wire import Seen
from broker.queues.service import QueueService
from broker.runtime.store_time import NOTE_KEY, StoreTime, decode_note
from broker.runtime.threads import acquire_in_thread
from broker.runtime.timing import sleep
from broker.runtime.unix_time import unix_time
from broker.session.attempts import AttemptClock
from broker.session.context import SessionContext
from broker.session.directory import SessionDirectory
from broker.session.flow_control import FlowControl
from broker.session.manager import SessionManager
from broker.session.session import Session
from broker.stats import Stats
from broker.store.base import DurableStore, parse_fsync_policy
from broker.store.budget import ByteBudget, Shortage
from broker.store.journal import Journal
from broker.store.notes import NoteStore
from broker.store.retained import MemoryRetainedStore
from broker.store.rewind import read_rewind
from broker.topic.tree import SubscriptionTree
from broker.transport.busy_poller import BusyPoller
from broker.transport.iteration import LoopIteration

UNLIMITED_MESSAGES = 1_000_000_000
OBJECT_OVERHEAD_BYTES = 300  # estimated size of the Python objects of a message or a subscription


def build_services(core: MqttState) -> list[Service]:
    """Return the services in the order in which they start. They stop in reverse order.

    Put a service that stores messages before the MQTT server, which publishes wills when it starts and stops.
    """
    config = core.config
    services: list[Service] = []
    if core.router.hook_store is not None:
        services.append(core.router.hook_store)
    node = None
    if config.cluster.enabled:
        from broker.cluster.bans import SharedBanService
        from broker.cluster.device_events import SharedDeviceEvents
        from broker.cluster.node import Node
        from broker.cluster.queue_storage.service import SharedQueueService

        node = Node(core)
        core.publishing.distributor = node.distributor
        events = core.access.devices.events = SharedDeviceEvents(node)
        services += [node, events, SharedBanService(node)]
        queues: QueueService = SharedQueueService(node)
    else:
        services.append(BanService(core))
        queues = QueueService(core)
    mqtt_server = MqttServer(core)
    if config.log.packets:
        from broker.mqtt.activity_log import PacketLog

        mqtt_server.tracer.add(PacketLog())
    services += [queues, BroadcastService(core, queues)]
    if config.bridges:
        from broker.bridge.service import BridgeService

        services.append(BridgeService(core, queues.logs))
    if core.journal.has_store:
        services.append(BridgeStates(core))
    if node is not None:
        from broker.cluster.device_history import DeviceHistoryRecords
        from broker.cluster.sessions import ClusterSessions

        services += [ClusterSessions(core, node, events), DeviceHistoryRecords(node)]
    if core.journal.has_store:
        from broker.core.device_records import DeviceRecords

        services.append(DeviceRecords(core))
    if config.dynamic_security.file:
        from broker.dynamic_security.service import DynamicSecurityService

        services.append(DynamicSecurityService(core))
    services.append(mqtt_server)
    if core.pager is not None:
        services.append(AbsentMembers(core))
    services.append(RemovedMembers(core))
    if config.cable.enabled and node is not None:
        from broker.cluster.cable.service import ClusterCableService

        services.append(ClusterCableService(node, queues.logs))
    elif config.cable.enabled:
        from broker.cable.service import CableService

        services.append(CableService(core, queues.logs))
    if config.channels.enabled:
        from broker.channels.service import ChannelService

        services.append(ChannelService(core))
    services += [SysTopics(core, mqtt_server.backlogs), CertificateWatch(core), Housekeeping(core)]
    return [*services, RewindNotice(core), Listeners(core, mqtt_server)]


def add_forward_service(core: Core, config: Config, host: Router) -> None:
    """Make room for the forwards in *config*. They stop after the handlers, which are the last service."""
    if not config.forwards:
        return
    from broker.forwards.service import ForwardService

    services = core.services
    if not any(isinstance(each, ForwardService) for each in services):
        is_started = next(each for each in services if isinstance(each, Listeners)).is_started
        queues = next(each for each in services if isinstance(each, QueueService)).handler_queues
        services.insert(-1, ForwardService(core, host, queues, is_started))


def add_bridge_service(core: Core, config: Config) -> None:
    """Make room for the first bridge of a broker that is being reloaded to *config*."""
    if not config.bridges:
        return
    from broker.bridge.service import BridgeService

    services = core.services
    if not any(isinstance(each, BridgeService) for each in services):
        bridges = BridgeService(core, next(each for each in services if isinstance(each, QueueService)).logs)
        bridges.is_started = next(each for each in services if isinstance(each, Listeners)).is_started
        services.insert(next(at for at, each in enumerate(services) if isinstance(each, MqttServer)), bridges)


@runtime_checkable
class FileKeepingHook(Protocol):
    """A hook with files beside the store, such as `MessageLog`, which a plain broker does not import."""

    def use_store_time(self, store_time: StoreTime) -> None:
        """Measure the age of the files in the broker's store time."""

    def give_way_to(self, store_path: str) -> None:
        """Leave room for this store if it is on the same volume."""


def build_core(
    config: Config,
    user_hooks: Sequence[HookBase],
    clock: Callable[[], float],
    wall: Callable[[], float] = time.time,
) -> MqttState:
    """Return the shared objects of a new broker, without any service."""
    capacity = config.capacity
    limits = config.limits
    budget = ByteBudget(capacity.maximum_bytes)
    stats = Stats(clock(), counts_payloads=config.protocol.sys_format == "mosquitto")
    user_hooks = check_hooks(user_hooks)
    all_hooks = (*user_hooks, *configured_hooks(config))
    hooks = Hooks(all_hooks, capacity.hook_timeout, clock, limits.message_expiry_interval)
    clients: dict[str, Client] = {}
    store_time = StoreTime(clock, wall, is_shared=config.cluster.enabled)
    access = Access(config, hooks, stats, clock, clients, wall, BanTable(store_time.now))
    tree: SubscriptionTree[Any] = SubscriptionTree(
        config.protocol.overlap, should_cache=Seen().add, shares_routes=True
    )
    journal = make_journal(config, clock)
    for hook in all_hooks:
        if isinstance(hook, FileKeepingHook):
            hook.use_store_time(store_time)
            if journal.store is not None:
                hook.give_way_to(journal.store.path)
    shortage = Shortage(budget, journal.disk if journal.has_store else None)
    retained = retained_store_type(config, clock, wall)(
        capacity.maximum_retained_messages,
        capacity.maximum_retained_bytes,
        budget,
        journal,
        2 * OBJECT_OVERHEAD_BYTES,
        shortage,
    )
    flow = FlowControl(budget, clock, limits.maximum_queued_bytes, limits.stall_timeout)
    drop_reporter = DropReporter(config, clock)
    drop_reporter.refusal_observers.append(access.devices.record_refusal)
    drop_observers: list[DropCallback] = [hooks.on_dropped]

    def dropped(client_id: str, message: Message | None, reason: str) -> None:
        drop_reporter.dropped(client_id, message, reason)
        stats.drop(reason)
        client = access.find(client_id)
        if client is not None:
            client.count_drop(reason)
        for observer in drop_observers:
            observer(client_id, message, reason)

    context = SessionContext(
        flow=flow,
        clock=clock,
        budget=budget,
        shortage=shortage,
        dropped=dropped,
        overhead=OBJECT_OVERHEAD_BYTES,
        maximum_queued_messages=limits.maximum_queued_messages or UNLIMITED_MESSAGES,
        maximum_queued_bytes=int(limits.maximum_queued_bytes),
        maximum_stored_bytes=maximum_stored_bytes(limits),
        maximum_qos2_3x=maximum_qos2_3x(limits),
        maximum_outbound_bytes=limits.maximum_outbound_bytes,
        maximum_outbound_packets=limits.maximum_outbound_packets,
        queue_full=limits.queue_full,
        drops_beyond_count=limits.drop_beyond_count,
        may_spill=journal.has_store and not journal.is_strict,
        queue_qos_0=limits.queue_qos_0,
    )
    pager = None
    if journal.has_store:
        from broker.session.numbering import Numbering
        from broker.session.pager import Pager

        context.numbering = Numbering(journal)
        pager = context.pager = Pager(journal, context)
    sessions = SessionManager(context, SessionDirectory(journal))
    hook_store = (
        HookRetainedStore(hooks, clock, wall, context.budget) if hooks.replaces_retained_store else None
    )
    router = MessageRouter(
        tree,
        retained,
        hooks,
        clock,
        dropped,
        config.protocol.shared_choice,
        flow,
        hook_store,
        budget,
        context,
    )
    flush_pending = PendingMessages()
    sinks = SinkRegistry(tree.advance_generation)
    if not REPLY_PREFIX.startswith(config.protocol.dollar_topics):  # which makes them ordinary topics
        sinks.add(ReplyTopics())
    admission = Admission(config, hooks, access, sinks, clock)
    notes = NoteStore(budget, journal, OBJECT_OVERHEAD_BYTES)
    slicer = Slicer(journal)
    publishing = PublishPipeline(
        hooks=hooks,
        admission=admission,
        sinks=sinks,
        router=router,
        journal=journal,
        sessions=sessions,
        distributor=LocalDistributor(router, journal, sessions, notes, slicer),
        drop_reporter=drop_reporter,
        flush_pending=flush_pending,
    )
    access.devices.events = DeviceEvents(publishing, tree, sinks, wall, clock)
    core = MqttState(
        limit_properties=limit_properties(config.limits),
        config=config,
        clock=clock,
        store_time=store_time,
        access=access,
        admission=admission,
        publishing=publishing,
        sinks=sinks,
        subscriptions=Subscriptions(limits, hooks, router, context, flush_pending),
        hooks=hooks,
        stats=stats,
        budget=budget,
        shortage=shortage,
        journal=journal,
        tree=tree,
        retained=retained,
        notes=notes,
        router=router,
        sessions=sessions,
        pager=pager,
        flow=flow,
        slicer=slicer,
        dropped=dropped,
        drop_observers=drop_observers,
        flush_pending=flush_pending,
        loop_iteration=LoopIteration(BusyPoller(capacity.stay_awake)),
        clients=clients,
        takeovers=TakeoverLimiter(limits.maximum_takeovers, limits.takeover_period),
        attempt_clock=AttemptClock(store_time.now),
    )
    enforce(core, read_sources(core, config)[0])
    return core


def configured_hooks(config: Config) -> list[HookBase]:
    """Return the enabled built-in hooks. They run last, so they never record a refused message."""
    hooks: list[HookBase] = []
    if config.dynamic_security.file:
        from broker.dynamic_security.hook import RoleHook

        hooks.append(RoleHook())
    if config.limits.maximum_payload_size:
        hooks.append(PayloadLimit(config.limits.maximum_payload_size))
    if config.log.subscriptions:
        from broker.mqtt.activity_log import SubscriptionLog

        hooks.append(SubscriptionLog())
    if config.dedup.enabled:
        from broker.hook.dedup import Dedup

        hooks.append(Dedup(config.dedup.maximum_producers))
    if config.message_log.path:
        from broker.message_log.hook import MessageLog

        settings = config.message_log
        if config.cluster.enabled and settings.node == Config().message_log.node:
            settings = replace(settings, node=config.node_name)
        hooks.append(MessageLog(settings))
    return hooks


def retained_store_type(
    config: Config, clock: Callable[[], float], wall: Callable[[], float]
) -> Callable[..., MemoryRetainedStore]:
    if not config.cluster.enabled:
        return MemoryRetainedStore
    from broker.cluster.entries import Codec
    from broker.cluster.retained_store import EntryStore

    return partial(EntryStore, codec=Codec(clock, wall))


def make_journal(config: Config, clock: Callable[[], float]) -> Journal:
    """Return the journal for the configured store, without opening it. Raise ConfigError."""
    store: DurableStore | None = None
    fsync_policy = parse_fsync_policy(config.store.fsync, config.store.fsync_for)
    if config.store.path not in ("", ":memory:"):
        from broker.store.reopening import Risks
        from broker.store.sqlite import SqliteStore

        risks = Risks(not fsync_policy.syncs_always, config.store.delay_retained)
        store = SqliteStore(config.store.path, fsync_policy.lowest, f"pybroker {VERSION}", risks)
    refuses = config.store.on_failure == "refuse"
    is_strict = refuses and config.limits.queue_full == "refuse"
    return Journal(store, fsync_policy, clock, refuses_unstored=refuses, is_strict=is_strict)


async def open_store(core: Core) -> list[Session]:
    """Restore the stored state. Return the sessions that were connected when the broker last ended.

    Raise StoreError. Call this once for each Core, because the file may be newer than memory afterwards.
    """
    journal = core.journal
    hooks = core.hooks
    pager = core.pager
    journal.still_held = hooks.still_held
    if journal.store is None or pager is None:
        return []
    from broker.session.restore import Restore
    from broker.store.backlog_queries import read_restored_contents, read_totals

    if core.config.store.import_from:
        from broker.operations.mosquitto.stored_data import import_once

        await acquire_in_thread(partial(import_once, core.config), lambda: None)
    stored_clock = await acquire_in_thread(journal.store.open, journal.store.close)
    journal.on_status_change = lambda failure: (
        hooks.on_store_failed(failure) if failure else hooks.on_store_recovered()
    )
    pager.check_permissions = partial(check_paged_messages, core)
    pager.offer_shared = core.router.offer_shared
    journal.start(stored_clock, partial(unix_time, core.store_time))
    if rewind := await journal.query(read_rewind):
        core.sessions.directory.rewind = rewind
        journal.mark_id_used(rewind.last_held_row)
    backlogs = await journal.query(read_totals)
    paged_ids = await journal.query(read_restored_contents) if backlogs else None
    restore = Restore(
        journal.store,
        journal,
        core.sessions,
        core.subscriptions.restore,
        core.retained,
        core.notes,
        paged_ids,
    )
    for _ in restore.steps():
        await sleep(0)
    for backlog in backlogs:
        pager.restore(backlog, restore.session_of(backlog.session))
    restore.finish()
    resume_store_time(core, None if stored_clock is None else stored_clock.wall - stored_clock.time)
    await pager.relieve_memory(core.sessions)
    return restore.connected


def resume_store_time(core: Core, recorded_lead: float | None) -> None:
    """Continue the store time of the restored store. See `decode_note` for *recorded_lead*."""
    journal = core.journal

    def save(note: bytes) -> None:
        if journal.ready:
            core.notes.put(NOTE_KEY, note)
            journal.record_clock_jump()  # in the same commit

    shift, steps = decode_note(core.notes.get(NOTE_KEY), recorded_lead)
    core.store_time.resume(journal.clock_offset, shift, steps, save)
    core.store_time.now()  # the system time may have gone back while no broker ran
