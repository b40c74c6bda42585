"""The topics on which clients answer a request, and the Response Topics that a client may ask for."""

from __future__ import annotations

from broker.core.receipt import UNMATCHED, Receipt
from broker.core.sink import TopicSink
from broker.core.source import Source
from broker.core.state import Core
from broker.errors import MqttError
from broker.hook.login import REPLY_PREFIX
from broker.packet.message import Message


class ReplyTopics(TopicSink):
    """Opens `$reply/` to clients. Each topic is used once, so nothing is retained."""

    watches_system_topics = False

    def handles(self, topic_name: str) -> bool:
        return topic_name.startswith(REPLY_PREFIX)

    def retains(self, topic_name: str) -> bool:
        return False

    def write(self, source: Source, message: Message) -> tuple[Message | None, Receipt]:
        return message, UNMATCHED


def may_request_answer(core: Core, source: Source, response_topic: str) -> bool:
    """Return True if a handler's result may go to the Response Topic that this sender has chosen.

    The application publishes the result with its own rights. So the sender must either be allowed to publish
    there itself, or be allowed to read a topic that has its own name as a level.
    """
    info = source.info
    if info is None:
        return True
    try:
        core.admission.check_topic(response_topic)
    except MqttError:
        return False
    if core.admission.may_publish(source, response_topic):
        return True
    permissions = core.router.read_permissions
    is_own = (info.user_name or info.client_id) in response_topic.split("/")
    return is_own and permissions is not None and permissions.allows_client(info, response_topic)
