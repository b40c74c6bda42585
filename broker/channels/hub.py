"""The channel protocol: roles, channels, requests and replies, independent of the transport.

Requests are handled without waiting, which keeps replies and messages in order. Values that are passed on
(`id` and `payload`) stay validated JSON text and are never decoded and encoded again.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple, Protocol
from uuid import uuid4

from broker.channels.presence import Presence, role_level
from broker.core.source import Source
from broker.core.state import Core
from broker.errors import MqttError
from broker.hook.outages import is_outage
from broker.store.order import Action
from broker.web.json_text import dump, string_value, value_end

MAX_ROLE_CHARACTERS = 256
CHANNEL_BYTES = 300  # estimated memory of a channel
MEMBER_BYTES = 600  # and of a registration

# A compact `message` request has its type and ID first (ChannelClient) or last (the npm client).
_TYPE_AND_ID = r'"type":"message","id":(0|[1-9][0-9]*+)'
_before_payload = re.compile(rf'\{{(?:{_TYPE_AND_ID},)?"channelId":"(.{{36}})","payload":', re.DOTALL).match
_after_payload = re.compile(rf"(?:,{_TYPE_AND_ID})?\}}").fullmatch

Fields = dict[str, str]  # a request, as `split_object` returns it


class Link(Protocol):
    """The way to one client."""

    def send_text(self, text: str) -> None:
        """Send a message that must not be refused."""

    def offer_text(self, text: str) -> bool:
        """Send a message, or return False if the client's buffer is full."""


@dataclass(slots=True, eq=False)
class HubMember:
    """A connection. It is registered once it has a role."""

    link: Link
    source: Source  # whose permissions apply
    typed_failures: bool
    id: str
    role: str | None = None
    channels: dict[str, HubMember] = field(default_factory=dict)  # the other end, by channel ID


class Reply(NamedTuple):
    """An answer without its own `id`, which `Hub.encode` adds when it is sent."""

    type: str
    content: str  # the other members, as JSON text
    error: str = ""


class Failure(Exception):
    """A request failed. The text is part of the protocol."""


class Hub:
    """All roles and channels of one broker."""

    def __init__(self, core: Core, presence: Presence) -> None:
        self._core = core
        self._presence = presence
        self._next_id = count(1).__next__
        self._roles: dict[str, dict[str, None]] = {}  # connection IDs in the order of registration
        self.members: dict[str, HubMember] = {}  # registered ones
        self.channel_ids: set[str] = set()

    def handle(self, member: HubMember, request: RequestType, fields: Fields) -> Reply:
        """Carry out a request and return the reply."""
        reply_to = f'"replyTo":{fields["id"]},' if "id" in fields else ""
        try:
            return Reply(request.success, reply_to + request.run(self, member, fields))
        except Failure as failure:
            content = f'{reply_to}"error":"{failure}"'
            if member.typed_failures and request.subject and request.subject in fields:
                content += f',"{request.subject}":{fields[request.subject]}'
            return Reply(request.failure if member.typed_failures else "error", content, str(failure))

    def relay(self, member: HubMember, text: str) -> str | None:
        """Deliver a compact `message` request without splitting it, and return the reply.

        This only saves time. It returns None for any other text and for failures, which `handle` reports.
        """
        before = _before_payload(text)
        if before is None:
            return None
        start = before.end()
        end = value_end(text, start)
        after = _after_payload(text, end)
        if after is None:
            return None
        request_id = after[1] or before[1]
        channel_id = before[2]
        recipient = member.channels.get(channel_id)
        if recipient is None or request_id is None:
            return None
        if not recipient.link.offer_text(
            f'{{"type":"channel_message","id":{self._next_id()},'
            f'"channelId":"{channel_id}","payload":{text[start:end]}}}'
        ):
            return None
        return (
            f'{{"type":"channel_message_sent","id":{self._next_id()},'
            f'"replyTo":{request_id},"channelId":"{channel_id}"}}'
        )

    def remove(self, member: HubMember) -> None:
        """Forget a connection that has ended, and close its channels."""
        if member.role is None or self.members.pop(member.id, None) is None:
            return
        del self._roles[member.role][member.id]
        if not self._roles[member.role]:
            del self._roles[member.role]
        self._core.budget.release(MEMBER_BYTES)
        for channel_id in tuple(member.channels):
            self._end_channel(member, channel_id)
        self._presence.left(member.role, member.id)

    # ---- requests; each returns the members of its reply, or raises Failure

    def register(self, member: HubMember, fields: Fields) -> str:
        role = _role(fields)
        if len(role) > MAX_ROLE_CHARACTERS:
            raise Failure("Role is too long")
        if member.role is not None:
            raise Failure("Already registered")
        self._authorize(member, "register", role)
        member.role = role
        self.members[member.id] = member
        self._roles.setdefault(role, {})[member.id] = None
        self._core.budget.reserve(MEMBER_BYTES)
        self._presence.joined(role, member.id)
        return f'"connectionId":"{member.id}"'

    def list_by_role(self, member: HubMember, fields: Fields) -> str:
        role = _role(fields)
        if len(role) <= MAX_ROLE_CHARACTERS:  # a longer role has no members and may not fit in a topic
            self._authorize(member, "list_by_role", role)
        return f'"ids":{dump(list(self._roles.get(role, ())))}'

    def open(self, member: HubMember, fields: Fields) -> str:
        target = self.members.get(string_value(fields.get("targetId")) or "")
        if target is None or target.role is None:
            raise Failure("Target connection not found")
        if member.role is None:
            raise Failure("Connection not registered")
        core = self._core
        most_channels = max(len(member.channels), len(target.channels))
        if most_channels >= core.config.channels.maximum_channels or not core.budget.allows(
            Action.NEW_SESSION
        ):
            raise Failure("Too many channels")
        self._authorize(member, "open", target.role)
        channel_id = str(uuid4())
        notification = self.encode("incoming_channel", f'"from":"{member.id}","channelId":"{channel_id}"')
        if not target.link.offer_text(notification):
            raise Failure("Recipient is too slow")
        core.budget.reserve(CHANNEL_BYTES)
        self.channel_ids.add(channel_id)
        member.channels[channel_id] = target
        target.channels[channel_id] = member
        return f'"channelId":"{channel_id}","targetId":"{target.id}"'

    def message(self, member: HubMember, fields: Fields) -> str:
        channel_id = self._own_channel(member, fields)
        channel = f'"channelId":"{channel_id}"'
        content = f'{channel},"payload":{fields["payload"]}' if "payload" in fields else channel
        if not member.channels[channel_id].link.offer_text(self.encode("channel_message", content)):
            raise Failure("Recipient is too slow")
        return channel

    def close(self, member: HubMember, fields: Fields) -> str:
        channel_id = self._own_channel(member, fields)
        self._end_channel(member, channel_id)
        return f'"channelId":"{channel_id}"'

    def _own_channel(self, member: HubMember, fields: Fields) -> str:
        channel_id = string_value(fields.get("channelId")) or ""
        if channel_id in member.channels:
            return channel_id
        if channel_id not in self.channel_ids:
            raise Failure("Channel not found")
        if member.role is None:
            raise Failure("Connection not registered")
        raise Failure("Not authorized for this channel")

    def _end_channel(self, member: HubMember, channel_id: str) -> None:
        other = member.channels.pop(channel_id, None)
        if other is not None:
            other.channels.pop(channel_id, None)
            self.channel_ids.remove(channel_id)
            self._core.budget.release(CHANNEL_BYTES)
            other.link.send_text(self.encode("channel_closed_notification", f'"channelId":"{channel_id}"'))

    def _authorize(self, member: HubMember, request_name: str, role: str) -> None:
        try:
            self._core.access.check_publish(member.source, f"$channels/{request_name}/{role_level(role)}")
        except MqttError as refusal:
            raise Failure("Try again later" if is_outage(refusal) else "Not authorized") from None

    def encode(self, message_type: str, content: str) -> str:
        return f'{{"type":"{message_type}","id":{self._next_id()},{content}}}'


def _role(fields: Fields) -> str:
    role = string_value(fields.get("role"))
    if role is None:
        raise Failure("Role must be a string")
    return role


@dataclass(frozen=True, slots=True)
class RequestType:
    run: Callable[[Hub, HubMember, Fields], str]
    success: str  # the type of the reply
    failure: str  # the type of a typed failure
    subject: str = ""  # the key that a typed failure repeats


REQUEST_TYPES = {
    "register": RequestType(Hub.register, "registered", "register_failed"),
    "list_by_role": RequestType(Hub.list_by_role, "connections", "list_by_role_failed"),
    "open": RequestType(Hub.open, "channel_opened", "channel_open_failed", "targetId"),
    "message": RequestType(Hub.message, "channel_message_sent", "channel_message_failed", "channelId"),
    "close": RequestType(Hub.close, "channel_closed", "channel_close_failed", "channelId"),
}
