"""Publish descriptions under `$SYS/queues/`, `$SYS/streams/` and `$SYS/queue-clients/`."""

from __future__ import annotations

import json
from collections.abc import Iterator

from broker.core.filter_provider import FilterProvider
from broker.core.source import SYS
from broker.core.state import Core
from broker.packet.message import Message
from broker.queues.names import QUEUE
from broker.queues.storage import Log, Logs, QueueClient
from broker.queues.waiting_jobs import WaitingJobs
from broker.runtime.timing import sleep
from broker.session.session import Session
from broker.topic.match import match
from broker.topic.name import MAXIMUM_LENGTH, has_wildcard, split_share
from broker.topic.subscription import Subscriber, Subscription

QUEUES = "$SYS/queues/"
STREAMS = "$SYS/streams/"
CLIENTS = "$SYS/queue-clients/"
FILTER_PREFIXES = (QUEUES, STREAMS, CLIENTS, "$SYS/+/", "$SYS/#")
DOCUMENTS_PER_STEP = 200
STEP_PAUSE_SECONDS = 0.02  # keeps a scan of many documents to a small share of the CPU


class StatusTopics(FilterProvider):
    """Sends the matching documents to each new subscriber, and changed ones on `refresh`."""

    def __init__(self, core: Core, logs: Logs, waiting_jobs: WaitingJobs) -> None:
        self._waiting_jobs = waiting_jobs
        self._core = core
        self._logs = logs
        self._watchers: set[tuple[Subscriber, str]] = set()
        self._versions: dict[str, int] = {}  # a hash of the last document sent on each topic
        for prefix in FILTER_PREFIXES:
            core.subscriptions.add_provider(prefix, self)

    @property
    def is_watched(self) -> bool:
        return bool(self._watchers)

    def subscribed(self, subscriber: Subscriber, subscription: Subscription, prepared: None) -> None:
        self._watchers.add((subscriber, subscription.topic_filter))

    def restored(self, session: Session, subscription: Subscription) -> None:
        self.subscribed(session, subscription, None)

    def unsubscribed(self, subscriber: Subscriber, topic_filter: str) -> None:
        self._watchers.discard((subscriber, topic_filter))
        if not self._watchers:
            self._versions.clear()

    def initial_messages(self, topic_filter: str) -> Iterator[Message]:
        for topic_name in self._topics() if has_wildcard(topic_filter) else (topic_filter,):
            if match(topic_filter, topic_name) and (document := self._document(topic_name)):
                self._versions.setdefault(topic_name, hash(document))
                yield Message(topic_name, document)

    async def refresh(self) -> None:
        """Publish the documents that have changed, and an empty message for each deleted subject."""
        filters = {split_share(topic_filter)[1] for _, topic_filter in self._watchers}
        topics = self._topics() if any(map(has_wildcard, filters)) else filters
        for count, topic_name in enumerate(dict.fromkeys([*self._versions, *topics]), 1):
            previous = self._versions.pop(topic_name, hash(b""))
            if self._core.router.has_subscribers(topic_name):
                document = self._document(topic_name)
                if document:
                    self._versions[topic_name] = hash(document)
                if hash(document) != previous:
                    self._core.publishing.commit(SYS, Message(topic_name, document))
            if count % DOCUMENTS_PER_STEP == 0:
                await sleep(STEP_PAUSE_SECONDS)

    def _topics(self) -> list[str]:
        """Return every topic with a document. Names that do not fit into a Topic Name have none."""
        topics = [CLIENTS + client.name for client in self._logs.clients if not has_wildcard(client.name)]
        for log in self._logs:
            if log.name.startswith(QUEUE):
                topics.append(QUEUES + log.name.removeprefix(QUEUE))
            elif not log.name.startswith("$SYS/"):  # recording these documents would create ever more
                topics.append(STREAMS + log.name)
        return [topic_name for topic_name in topics if len(topic_name.encode()) <= MAXIMUM_LENGTH]

    def _document(self, topic_name: str) -> bytes:
        """Return the JSON for a topic, or nothing if its subject does not exist."""
        from broker.queues.descriptions import describe_client, describe_log  # slow to import

        name = topic_name.split("/", 2)[2]
        subject: QueueClient | Log | None = None
        if topic_name.startswith(CLIENTS):
            subject = self._logs.clients.get(name)
        elif topic_name.startswith(QUEUES):
            subject = self._logs.get(QUEUE + name)
        elif not name.startswith(QUEUE):
            subject = self._logs.get(name)
        if isinstance(subject, QueueClient):
            return json.dumps(describe_client(subject, self._logs).to_json()).encode()
        if subject is None or subject.is_provisional:
            return b""
        return json.dumps(describe_log(subject, self._waiting_jobs).to_json()).encode()
