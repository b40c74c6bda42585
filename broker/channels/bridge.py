"""Lets MQTT 5 clients take part in channels by publishing to `$channels/<request>`."""

from __future__ import annotations

from uuid import uuid4

from broker.channels.hub import REQUEST_TYPES, Fields, Hub, HubMember
from broker.core.receipt import MATCHED, Receipt
from broker.core.sink import TopicSink
from broker.core.source import Source
from broker.core.state import Core
from broker.errors import MqttError, PayloadFormatInvalid, QuotaExceeded, ReasonCode
from broker.packet.message import Message
from broker.packet.packets import Connect
from broker.session.session import Session
from broker.topic.shared import MemberReadiness
from broker.topic.subscription import Subscription
from broker.web.json_text import split_object

REQUEST_TOPICS = {f"$channels/{name}": request for name, request in REQUEST_TYPES.items()}


class ResponseLink:
    """Sends to the Response Topic of a request. Other subscribers of that topic get nothing."""

    def __init__(self, core: Core, session: Session, request: Message) -> None:
        self._core = core
        self._session = session
        self._topic_name: str = request.properties["response_topic"]
        correlation = request.properties.get("correlation_data")
        self._properties = {} if correlation is None else {"correlation_data": correlation}

    def subscription(self) -> Subscription | None:
        matches = self._core.router.recipients(self._topic_name).direct
        return next((each for each in matches if each.subscriber is self._session), None)

    def send_text(self, text: str) -> None:
        subscription = self.subscription()
        if subscription is not None:
            self._core.router.deliver(self._session, self._message(text), subscription)

    def offer_text(self, text: str) -> bool:
        session = self._session
        subscription = self.subscription()
        if subscription is None:
            return False
        message = self._core.router.apply_delivery_hooks(session.client_id, self._message(text))
        if message is None:
            return False
        readiness = session.turn(message, subscription)
        can_queue = subscription.qos > 0 and readiness in (MemberReadiness.FULL, MemberReadiness.OFFLINE)
        if readiness is not MemberReadiness.READY and not can_queue:
            return False
        session.deliver(message, subscription)
        return True

    def _message(self, text: str) -> Message:
        return Message(self._topic_name, text.encode(), 1, properties=dict(self._properties))


class Bridge(TopicSink):
    """Treats each MQTT session that has registered as one connection."""

    def __init__(self, core: Core, hub: Hub) -> None:
        self._core = core
        self._hub = hub
        self._members: dict[Session, HubMember] = {}
        self._clients: dict[Session, object] = {}  # the current connections of those sessions
        self._offline: set[Session] = set()
        core.sinks.add(self)
        core.on_session_attached.append(self._session_attached)
        core.on_session_detached.append(self._session_detached)

    watches_system_topics = False

    def handles(self, topic_name: str) -> bool:
        return topic_name in REQUEST_TOPICS

    def retains(self, topic_name: str) -> bool:
        return False

    def check(self, source: Source, message: Message) -> None:
        if ResponseLink(self._core, _requesting_session(source, message), message).subscription() is None:
            raise _refusal("subscribe to a Response Topic that you may read before sending a channel request")
        maximum = self._core.config.channels.maximum_message_size
        if len(message.payload) > maximum:
            raise QuotaExceeded(f"the request is larger than {maximum} bytes (channels.maximum_message_size)")
        _parse(message)

    def write(self, source: Source, message: Message) -> tuple[None, Receipt]:
        session = _requesting_session(source, message)
        link = ResponseLink(self._core, session, message)
        member = self._members.get(session)
        if member is None:
            member = HubMember(link, source, self._core.config.channels.failures != "error", str(uuid4()))
        member.source = source
        reply = self._hub.handle(member, REQUEST_TOPICS[message.topic_name], _parse(message))
        if member.role is not None:
            self._members[session] = member
            self._clients[session] = source
            if session.client is None:  # it was disconnected while a hook held the request
                self._offline.add(session)
        link.send_text(self._hub.encode(reply.type, reply.content))
        return None, MATCHED

    def _session_attached(self, session: Session, connect: Connect) -> None:
        if session in self._members:
            self._clients[session] = session.client
            self._offline.discard(session)

    def _session_detached(self, session: Session) -> None:
        if session not in self._members:
            return
        client = self._clients.pop(session, None)
        if session.expiry_interval == 0 or getattr(client, "disconnected_normally", False):
            self._remove(session)
        else:
            self._offline.add(session)

    def sweep(self) -> None:
        """Remove the members whose session has expired or been replaced."""
        sessions = self._core.sessions
        for session in [each for each in self._offline if sessions.get(each.client_id) is not each]:
            self._remove(session)

    def stop(self) -> None:
        for session in tuple(self._members):
            self._remove(session)

    def _remove(self, session: Session) -> None:
        self._offline.discard(session)
        self._clients.pop(session, None)
        if member := self._members.pop(session, None):
            self._hub.remove(member)


def _requesting_session(source: Source, message: Message) -> Session:
    if source.origin != "client" or source.session is None or not message.properties.get("response_topic"):
        raise _refusal("a channel request needs an MQTT 5 client and a Response Topic")
    return source.session


def _refusal(text: str) -> MqttError:
    return MqttError(text, ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR)


def _parse(message: Message) -> Fields:
    try:
        return split_object(message.payload.decode())
    except ValueError as error:
        raise PayloadFormatInvalid(f"invalid channel request: {error}") from None
