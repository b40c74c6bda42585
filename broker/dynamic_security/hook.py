"""Answers the hook events about topics from the model."""

from __future__ import annotations

from broker.dynamic_security.model import RECEIVE, SEND, SUBSCRIBE, UNSUBSCRIBE, Model
from broker.errors import NotAuthorized
from broker.hook.base import ClientInfo, HookBase
from broker.packet.packets import SubscribeRequest
from broker.runtime.diagnostics import quote


class RoleHook(HookBase):
    """The service replaces `model`. Until then, everything is denied."""

    id = "dynamic_security"
    checks_restored_wills = True

    def __init__(self) -> None:
        self.model = Model()

    def may_publish(self, client: ClientInfo, topic_name: str) -> bool:
        return self._find_refusal(SEND, client, topic_name) is None

    def explain_refusal(self, client: ClientInfo, topic_name: str) -> str:
        return self._find_refusal(SEND, client, topic_name) or ""

    def user_may_receive(self, user_name: str | None, client_id: str, topic_name: str) -> bool:
        return self.model.decide(RECEIVE, user_name, client_id, topic_name).allows

    def on_subscribe(self, client: ClientInfo, request: SubscribeRequest) -> SubscribeRequest:
        if refusal := self._find_refusal(SUBSCRIBE, client, request.topic_filter):
            raise NotAuthorized(refusal)
        return request

    def on_unsubscribe(self, client: ClientInfo, topic_filter: str) -> None:
        if refusal := self._find_refusal(UNSUBSCRIBE, client, topic_filter):
            raise NotAuthorized(refusal)

    def _find_refusal(self, action: str, client: ClientInfo, topic: str) -> str | None:
        """A disabled user can still have a delayed will, or a login for cable."""
        user_name = client.user_name
        decision = self.model.decide(action, user_name, client.client_id, topic)
        if not decision.allows:
            return decision.describe(action)
        is_disabled = user_name is not None and self.model.clients[user_name].is_disabled
        return f"user {quote(user_name)} is disabled" if is_disabled else None

    def describe_access(self) -> list[str]:
        model = self.model
        counts = f"clients: {len(model.clients)}, groups: {len(model.groups)}, roles: {len(model.roles)}"
        allowed = ", ".join(action for action, allows in model.defaults.items() if allows) or "nothing"
        return [
            f"dynamic security decides ({counts})",
            f"where no role decides, its defaults allow: {allowed}",
        ]
