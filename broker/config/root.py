"""Config, which holds every section.

To add a section, define it in a module of its own (see schema.py), import it here and give Config a field
for it. Its variables, `--set` keys, reference and export from `broker.config` follow from that.
"""

import os
import re
import socket
import zlib
from dataclasses import dataclass, field
from functools import cache
from operator import attrgetter
from typing import Annotated, Any, ClassVar

from broker.config.acl import Acl as Acl
from broker.config.auth import Auth as Auth
from broker.config.auth import DynamicSecurity as DynamicSecurity
from broker.config.auth import HttpAuth as HttpAuth
from broker.config.auth import JwtAuth as JwtAuth
from broker.config.auth import SqlAuth as SqlAuth
from broker.config.bridge import Bridge as Bridge
from broker.config.bridge import BridgeTopic as BridgeTopic
from broker.config.broadcast import Broadcast as Broadcast
from broker.config.cable import Cable as Cable
from broker.config.channels import Channels as Channels
from broker.config.cluster import Cluster as Cluster
from broker.config.dedup import Dedup as Dedup
from broker.config.forward import Forward as Forward
from broker.config.http import Http as Http
from broker.config.limits import Capacity as Capacity
from broker.config.limits import Limits as Limits
from broker.config.log import Log as Log
from broker.config.message_log import MessageLog as MessageLog
from broker.config.network import Listen as Listen
from broker.config.network import Listener as Listener
from broker.config.network import ListenerSettings as ListenerSettings
from broker.config.network import Proxy as Proxy
from broker.config.network import Tls as Tls
from broker.config.network import Transport as Transport
from broker.config.network import WebSocket as WebSocket
from broker.config.paths import IN_MEMORY
from broker.config.protocol import Protocol as Protocol
from broker.config.queues import Queues as Queues
from broker.config.queues import Streams as Streams
from broker.config.schema import (
    BadSetting,
    Default,
    Like,
    Resolver,
    Section,
    Setting,
    settings_below,
    settings_of,
)
from broker.config.store import Store as Store
from broker.transport.address import parse_address

_DEFAULT_LISTEN = ("tcp://127.0.0.1:1883",)
_REFERENCE = r"(\w[\w.-]*|.+\.py):\w[\w.]*"


def _resolve_hook(reference: str, folder: str) -> str:
    module, _, name = reference.rpartition(":")
    if not module.endswith(".py"):
        return reference
    return f"{os.path.join(folder, os.path.expanduser(module))}:{name}"


HookReferences = Annotated[
    tuple[str, ...],
    Like(_REFERENCE, 'names like "module:Class" or "file.py:Class"'),
    Resolver(_resolve_hook),
]
RouterReferences = Annotated[
    tuple[str, ...],
    Like(_REFERENCE, 'names like "module:router" or "file.py:router"'),
    Resolver(_resolve_hook),
]


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Config(Section):
    """All settings of one broker."""

    NAME: ClassVar[str] = ""

    listen: Listen = _DEFAULT_LISTEN
    """Addresses to listen on. Empty by default with `[[listeners]]`.
    See [transports.md](../operations/transports.md)."""
    hooks: HookReferences = ()
    """Hooks to load, in the order in which they are called. See [hooks.md](../python/hooks.md)."""
    routers: RouterReferences = ()
    """Routers whose handlers the broker runs. See [forwards.md](../operations/forwards.md#your-own-code)."""
    uvloop: bool = False
    """Run the daemon on uvloop, which must be installed."""
    user: str = ""
    """If root starts the daemon, it changes to this user before it opens any port or file."""

    limits: Limits = field(default_factory=Limits)
    capacity: Capacity = field(default_factory=Capacity)
    protocol: Protocol = field(default_factory=Protocol)
    transport: Transport = field(default_factory=Transport)
    listeners: tuple[Listener, ...] = ()
    auth: Auth = field(default_factory=Auth)
    proxy: Proxy = field(default_factory=Proxy)
    tls: Tls = field(default_factory=Tls)
    websocket: WebSocket = field(default_factory=WebSocket)
    acl: Acl = field(default_factory=Acl)
    dynamic_security: DynamicSecurity = field(default_factory=DynamicSecurity)
    http: Http = field(default_factory=Http)
    store: Store = field(default_factory=Store)
    cluster: Cluster = field(default_factory=Cluster)
    cable: Cable = field(default_factory=Cable)
    channels: Channels = field(default_factory=Channels)
    queues: Queues = field(default_factory=Queues)
    streams: Streams = field(default_factory=Streams)
    broadcast: Broadcast = field(default_factory=Broadcast)
    bridges: tuple[Bridge, ...] = ()
    forwards: tuple[Forward, ...] = ()
    dedup: Dedup = field(default_factory=Dedup)
    message_log: MessageLog = field(default_factory=MessageLog)
    log: Log = field(default_factory=Log)

    def __post_init__(self) -> None:
        if self.listeners and self.listen is _DEFAULT_LISTEN:
            object.__setattr__(self, "listen", ())
        Section.__post_init__(self)

    @property
    def listener_settings(self) -> tuple[ListenerSettings, ...]:
        """The settings of each address in `listen`, then of each entry of `listeners`."""
        shared = (ListenerSettings(url, self.auth, self.tls, self.proxy) for url in self.listen)
        own = (
            ListenerSettings(
                each.address, each.auth or self.auth, each.tls or self.tls, each.proxy or self.proxy
            )
            for each in self.listeners
        )
        return (*shared, *own)

    def verifies_logins(self, auth: Auth) -> bool:
        """Return True if a listener with these settings checks credentials without a hook."""
        return auth.enabled or bool(self.dynamic_security.file)

    @property
    def verifies_names(self) -> bool:
        """True if any listener verifies User Names without a hook."""
        listeners = self.listener_settings or (self,)
        return any(self.verifies_logins(each.auth) or each.tls.verifies_names for each in listeners)

    @property
    def listener_acls(self) -> tuple[Acl, ...]:
        """The `acl` section of each item of `listener_settings`."""
        return (*(self.acl for _ in self.listen), *(each.acl or self.acl for each in self.listeners))

    @property
    def addresses(self) -> tuple[str, ...]:
        """Every address to listen on."""
        return tuple(each.address for each in self.listener_settings)

    @property
    def code_references(self) -> tuple[str, ...]:
        """The hooks and routers to import."""
        return (*self.hooks, *self.routers)

    @property
    def node_name(self) -> str:
        """`cluster.name`, or else the host name and the first port."""
        if self.cluster.name:
            return self.cluster.name
        host = re.sub(r"[^A-Za-z0-9_-]", "-", socket.gethostname())
        if len(host) > 58:  # generated names often differ only at the end
            host = f"{host[:49]}-{zlib.crc32(host.encode()):08x}"
        port = self._first_fixed_port()
        return f"{host}-{port}" if port else host

    def _first_fixed_port(self) -> int:
        ports = (parse_address(each).port for each in self.addresses if not each.startswith("memory:"))
        return next(filter(None, ports), 0)

    @property
    def has_own_node_name(self) -> bool:
        """False if `node_name` is only the host name, which other nodes on the host can have too."""
        return bool(self.cluster.name or self._first_fixed_port())

    def validate(self) -> None:
        if self.cluster.enabled and self.store.path not in ("", IN_MEMORY):
            raise BadSetting("store.path", self.store.path, 'empty when cluster.engine is "nats"')
        if self.cluster.enabled and self.store.import_from:
            raise BadSetting("store.import_from", self.store.import_from, "empty on a cluster node")
        if self.cluster.enabled and self.bridges:
            allowed = "empty on a cluster node; run bridges in a separate broker that also bridges to a node"
            raise BadSetting("bridges", [bridge.name for bridge in self.bridges], allowed)
        for each in self.listener_settings:
            if each.encrypted and not each.tls.enabled:
                key, value = (
                    ("listen", self.listen) if each.address in self.listen else ("listeners", each.address)
                )
                raise BadSetting(key, value, "unencrypted, or tls.certificate must be set (or tls.psk_file)")
        for tls in (self.tls, *(each.tls for each in self.listener_settings)):
            if tls.client_certificates != "none" and not tls.client_ca:
                raise BadSetting(
                    "tls.client_certificates", tls.client_certificates, '"none", or tls.client_ca must be set'
                )
            if tls.crl and not tls.client_ca:
                raise BadSetting("tls.crl", tls.crl, "empty, or tls.client_ca must be set")
        if self.http.encrypted and not self.tls.certificate:
            raise BadSetting("http.listen", self.http.listen, "unencrypted, or tls.certificate must be set")
        for key in ("bridges", "forwards"):
            names = [table.name for table in getattr(self, key)]
            if len(set(names)) < len(names):
                raise BadSetting(key, names, "tables with unique names")
        if self.forwards or self.routers:
            self._validate_queues()
        if self.dynamic_security.file:
            self._validate_dynamic_security()
        if not (self.protocol.mqtt_3_1 or self.protocol.mqtt_3_1_1 or self.protocol.mqtt_5):
            raise BadSetting("protocol.mqtt_5", False, "true when the other MQTT versions are disabled")

    def _validate_dynamic_security(self) -> None:
        logins = (self.auth, *(each.auth for each in self.listener_settings))
        conflicts = {
            "beside another login method in [auth]": any(auth.enabled for auth in logins),
            "beside an acl.file": any(acl.file for acl in (self.acl, *self.listener_acls)),
            "on a cluster node": self.cluster.enabled,
            "with $CONTROL/ in protocol.dollar_topics": any(
                prefix.startswith("$CONTROL/") for prefix in self.protocol.dollar_topics
            ),
        }
        for conflict, applies in conflicts.items():
            if applies:
                raise BadSetting("dynamic_security.file", self.dynamic_security.file, f"empty {conflict}")

    def _validate_queues(self) -> None:
        if not self.queues.enabled:
            raise BadSetting("queues.enabled", False, "true when there are forwards or routers")
        if any(prefix.partition("/")[0] == "$queue" for prefix in self.protocol.dollar_topics):
            allowed = "without $queue/ when there are forwards or routers"
            raise BadSetting("protocol.dollar_topics", self.protocol.dollar_topics, allowed)


@cache
def sections() -> dict[str, Any]:
    """Return the top-level Section classes by name."""
    return {name: each.type for name, each in settings_of(Config).items() if issubclass(each.type, Section)}


@cache
def every_setting() -> dict[str, Setting]:
    """Return all settings by their dotted key."""
    return settings_below(Config)


def changed_settings(config: Config) -> dict[str, Any]:
    """Return the values in *config* that differ from the defaults, by dotted key."""
    default = Config(listen=()) if config.listeners else Config()
    return {key: attrgetter(key)(config) for key in differing_settings(default, config)}


def differing_settings(first: Config, second: Config) -> list[str]:
    """Return the keys of the settings that have another value in *second*."""
    pairs = ((key, attrgetter(key)(first), attrgetter(key)(second)) for key in every_setting())
    return [key for key, a, b in pairs if a != b or isinstance(a, Default) != isinstance(b, Default)]
