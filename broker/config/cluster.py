"""The [cluster] section."""

from dataclasses import dataclass, field
from typing import Annotated, Literal
from urllib.parse import urlsplit

from broker.config.schema import (
    BYTES,
    HIDDEN,
    MIB,
    SECONDS,
    BadSetting,
    Between,
    Default,
    FilePath,
    Like,
    Resolver,
    Section,
    Timeout,
)

DEFAULT_NATS_PORT = 4222
MIN_REPLICATED_LEASE_SECONDS = 15
DEFAULT_REPLICAS = Default(3)


def _resolve_server(text: str, folder: str) -> str:
    if "@" in text:
        allowed = "URLs without credentials; use cluster.user and cluster.password, or cluster.token"
        raise BadSetting("cluster.servers", HIDDEN, allowed)
    try:
        url = urlsplit(text if "://" in text else f"nats://{text}")
        if url.scheme in ("nats", "tls") and url.hostname and url.path in ("", "/") and not url.query:
            host = f"[{url.hostname}]" if ":" in url.hostname else url.hostname
            return f"{url.scheme}://{host}:{url.port or DEFAULT_NATS_PORT}"
    except ValueError:
        pass
    raise ValueError('URLs like "nats://HOST:PORT" or "tls://HOST:PORT"')


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Cluster(Section):
    """Runs this broker as one of several nodes on NATS JetStream.
    See [cluster.md](../operations/cluster.md)."""

    engine: Literal["auto", "local", "nats"] = "auto"
    """With `nats`, sessions and messages are kept in NATS instead of `store.path`. Needs the `nats` extra.
    With `local`, the broker runs alone. `auto` is like `local`, but is refused if `servers` is set."""
    servers: Annotated[tuple[str, ...], Resolver(_resolve_server)] = ()
    """All NATS servers that the node may use, or a load balancer for them, as `nats://HOST:PORT` or
    `tls://HOST:PORT`."""
    user: str = ""
    """User name for NATS."""
    password: str = field(default="", repr=False)
    """Password of `user`."""
    token: str = field(default="", repr=False)
    """Token for NATS, instead of a user name."""
    credentials: FilePath = ""
    """A NATS `.creds` file, instead of a user name."""
    tls_ca: FilePath = ""
    """Certificates of the authorities that sign the servers' certificates. Setting this requires TLS."""
    tls_certificate: FilePath = ""
    """PEM file with a client certificate for NATS, read again for each connection. This requires TLS."""
    tls_key: FilePath = ""
    """PEM file with the unencrypted key of `tls_certificate`, unless that file contains it."""
    name: Annotated[str, Like("[A-Za-z0-9_-]{0,64}", "up to 64 letters, digits, underscores or hyphens")] = ""
    """Name of this node, and the default of `message_log.node`. If empty, the host name and first port."""
    prefix: Annotated[str, Like("[a-z0-9_-]{1,32}", "1 to 32 of a-z, 0-9, underscores and hyphens")] = "mq"
    """Prefix of the NATS subjects and streams. The nodes with the same prefix form one cluster."""
    replicas: Annotated[int, Between(1, 5)] = DEFAULT_REPLICAS
    """Number of NATS servers that keep a copy of each stream. Must be the same on all nodes. With `auto`, an
    existing cluster keeps its number, and a new one gets 3 on a NATS cluster, or 1 on a single server."""
    log_bytes: Annotated[int, Between(MIB), BYTES] = 1024 * MIB
    """Size of the log of QoS 1 and 2 messages. Half of it must hold several minutes of traffic, from which
    the sessions of a dead node are rebuilt. Must be the same on all nodes."""
    lease: Annotated[float, Between(1, 120), SECONDS] = 15.0
    """Time after which a silent node counts as dead. With replicas, at least 15 s to outlast an election."""
    checkpoint_interval: Timeout = 1.0
    """Time between saves of changed sessions. If a node dies, QoS 1 messages since then may be repeated."""
    batch_interval: Annotated[float, Between(0, 1), SECONDS] = 0.01
    """Under sustained load, QoS 1 and 2 messages wait up to this long to be stored together, which saves CPU
    time on all nodes. With 0, a batch leaves as soon as the previous one is stored."""
    join_timeout: Timeout = 30.0
    """Time that a starting node has to reach NATS and load the shared state, except retained messages."""

    @property
    def enabled(self) -> bool:
        return self.engine == "nats"

    def validate(self) -> None:
        if self.enabled and not self.servers:
            raise BadSetting("cluster.engine", self.engine, '"local", or cluster.servers must be set')
        if self.servers and self.engine == "auto":
            allowed = '"nats" to join the cluster at cluster.servers, or "local" to run alone'
            raise BadSetting("cluster.engine", self.engine, allowed)
        if self.tls_key and not self.tls_certificate:
            raise BadSetting("cluster.tls_certificate", "", "the certificate that belongs to cluster.tls_key")
        if not isinstance(self.replicas, Default):
            self.check_lease(self.replicas)

    def check_lease(self, replicas: int) -> None:
        if replicas > 1 and self.lease < MIN_REPLICATED_LEASE_SECONDS:
            allowed = f"at least {MIN_REPLICATED_LEASE_SECONDS} when cluster.replicas is more than 1"
            raise BadSetting("cluster.lease", self.lease, allowed)
