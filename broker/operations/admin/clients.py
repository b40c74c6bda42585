"""Routes for clients, sessions and subscriptions."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict

from broker.core.access import ConnectedClient
from broker.core.state import Core
from broker.mqtt.client import Client
from broker.operations.admin.openapi import BOOLEAN, INTEGER, STRING, nullable, record
from broker.operations.admin.paging import DETAILS, PAGING, Pager, contains, page_of
from broker.operations.admin.routing import API, Field, Json, not_found, route
from broker.operations.disconnection import Disconnector
from broker.operations.management import describe_session, describe_subscription
from broker.packet.enums import Version
from broker.session.session import Session
from broker.topic.subscription import Subscription

PROTOCOL_NAMES = {Version.MQTT_3_1: "MQTT 3.1", Version.MQTT_3_1_1: "MQTT 3.1.1", Version.MQTT_5: "MQTT 5.0"}

CLIENT = record(
    client_id=STRING,
    user_name=nullable(STRING),
    address=STRING,
    transport=STRING,
    protocol=STRING,
    keep_alive=nullable(INTEGER),
    subscriptions=nullable(INTEGER),
    queued=nullable(INTEGER),
    in_flight=nullable(INTEGER),
    dropped=INTEGER,
)
SESSION = record(
    client_id=STRING,
    user_name=nullable(STRING),
    connected=BOOLEAN,
    subscriptions=INTEGER,
    queued=INTEGER,
    message_bytes=INTEGER,
    expiry_interval=INTEGER,
    expires_in=nullable(INTEGER),
)
SUBSCRIPTION = record(
    client_id=STRING, filter=STRING, qos=INTEGER, no_local=BOOLEAN, retain_as_published=BOOLEAN
)


class ClientRoutes:
    def __init__(self, core: Core, disconnector: Disconnector, pager: Pager) -> None:
        self._core = core
        self._disconnector = disconnector
        self._pager = pager
        self._node_name = None if core.cluster is None else core.cluster.name

    @route(
        "GET",
        f"{API}/clients",
        page_of(CLIENT),
        Field("search", "Part of a client ID, user name or address.", ""),
        DETAILS,
        *PAGING,
        scope="pages",
    )
    async def list_clients(self, search: str, limit: int, cursor: str, details: bool = False) -> Json:
        """List the connected clients of every protocol."""
        access = self._core.access

        def select(client_id: str) -> Iterator[ConnectedClient]:
            client = access.find(client_id)
            if client is None:
                return
            others = (
                (self._node_name, f"{_name_protocol(client)} · {client.peer.transport}") if details else ()
            )
            if contains(search, client_id, client.user_name, client.peer.address, *others):
                yield client

        return await self._pager.page("clients", access.client_ids, select, _describe_client, limit, cursor)

    @route("GET", API + "/clients/{client_id}", CLIENT, scope="owner")
    async def get_client(self, client_id: str) -> Json:
        """Describe a connected client."""
        client = self._core.access.find(client_id)
        if client is None:
            raise not_found("connected client", client_id)
        return _describe_client(client)

    @route("DELETE", API + "/clients/{client_id}", scope="owner")
    async def disconnect_client(self, client_id: str) -> None:
        """Close a client's connection. A persistent session stays."""
        if not await self._disconnector.disconnect(client_id, cause="disconnected by an operator"):
            raise not_found("connected client", client_id)

    @route(
        "GET",
        f"{API}/sessions",
        page_of(SESSION),
        Field("search", "Part of a client ID or user name.", ""),
        DETAILS,
        Field("state", "Which sessions to list.", "all", choices=("all", "connected", "offline")),
        *PAGING,
        scope="pages",
    )
    async def list_sessions(
        self, search: str, state: str, limit: int, cursor: str, details: bool = False
    ) -> Json:
        """List the MQTT sessions."""
        sessions = self._core.sessions

        def select(client_id: str) -> Iterator[Session]:
            session = sessions.get(client_id)
            if session is None or state == ("offline" if session.connected else "connected"):
                return
            if contains(search, client_id, session.user_name, self._node_name if details else None):
                yield session

        describe = self._describe_session
        return await self._pager.page("sessions", sessions.client_ids, select, describe, limit, cursor)

    @route("GET", API + "/sessions/{client_id}", SESSION, scope="owner")
    async def get_session(self, client_id: str) -> Json:
        """Describe a session."""
        session = self._core.sessions.get(client_id)
        if session is None:
            raise not_found("session", client_id)
        return self._describe_session(session)

    @route("DELETE", API + "/sessions/{client_id}", scope="owner")
    async def delete_session(self, client_id: str) -> None:
        """Disconnect a client, and delete its subscriptions and queued messages."""
        if not await self._disconnector.delete_session(client_id, "an operator deleted its session"):
            raise not_found("session", client_id)

    @route(
        "GET",
        f"{API}/subscriptions",
        page_of(SUBSCRIPTION),
        Field("client", "List only those of this client ID.", ""),
        Field("search", "Part of a client ID or topic filter.", ""),
        *PAGING,
        scope="pages",
    )
    async def list_subscriptions(self, client: str, search: str, limit: int, cursor: str) -> Json:
        """List the subscriptions of the MQTT sessions."""
        sessions = self._core.sessions

        def select(client_id: str) -> Iterator[tuple[str, Subscription]]:
            session = sessions.get(client_id)
            for subscription in () if session is None else session.subscriptions.values():
                if contains(search, client_id, subscription.topic_filter):
                    yield client_id, subscription

        keys = (lambda: [client]) if client else sessions.client_ids
        return await self._pager.page("subscriptions", keys, select, _describe_subscription, limit, cursor)

    def _describe_session(self, session: Session) -> Json:
        return asdict(describe_session(session, self._core.clock()))


def _name_protocol(client: ConnectedClient) -> str:
    return PROTOCOL_NAMES[client.version] if isinstance(client, Client) else client.info.protocol


def _describe_client(client: ConnectedClient) -> Json:
    result: Json = dict.fromkeys(CLIENT["properties"])
    peer = client.peer
    result.update(user_name=client.user_name, address=peer.address, transport=peer.transport)
    result["protocol"] = _name_protocol(client)
    if not isinstance(client, Client):
        return result | {"client_id": client.info.client_id, "dropped": client.info.dropped}
    # Reading `info` of an MQTT client would allocate it for the life of the connection.
    result.update(
        client_id=client.client_id,
        keep_alive=client.options.keep_alive,
        dropped=client.dropped,
    )
    if (session := client.session) is not None:
        result.update(
            subscriptions=len(session.subscriptions),
            queued=session.queued_count,
            in_flight=session.inflight.used_slots,
        )
    return result


def _describe_subscription(entry: tuple[str, Subscription]) -> Json:
    result = asdict(describe_subscription(*entry))
    result["filter"] = result.pop("topic_filter")
    return result
