"""A broker in a background thread, with blocking HTTP calls and in-memory MQTT clients."""

import json
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlencode, urlsplit

from tests.support.peer import Peer
from tests.support.running import WAIT, Running

TOKEN = "a-token-for-the-tests"


class Site(Running):
    @property
    def http_port(self):
        return urlsplit(self.broker.http_address).port

    @property
    def token(self):
        return self.broker.config.http.token

    def request(self, method, path, body=None, headers=None):
        """Return the status and the body. A path without a leading slash is below /api/v1/.

        Without *headers*, the request has the broker's token.
        """
        if headers is None:
            headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        with closing(HTTPConnection("127.0.0.1", self.http_port, WAIT)) as connection:
            target = path if path.startswith("/") else f"/api/v1/{path}"
            data = json.dumps(body) if isinstance(body, dict) else body
            connection.request(method, target, data, dict(headers))
            response = connection.getresponse()
            text = response.read().decode()
        is_json = text and response.getheader("Content-Type") == "application/json"
        return response.status, json.loads(text) if is_json else text

    def get(self, path, **query):
        status, value = self.request("GET", f"{path}?{urlencode(query)}")
        assert status == 200, value
        return value

    def column(self, path, name, cursor="", **query):
        """Return one field of the items of all pages."""
        values = []
        while cursor is not None:
            page = self.get(path, cursor=cursor, **query)
            assert len(page["items"]) <= query.get("limit", 100)
            values += [item[name] for item in page["items"]]
            cursor = page["next"]
        return values

    def connect(self, client_id, *filters, qos=1, user_name=None, offline=False, **properties):
        """Connect a client with a persistent session. It acknowledges nothing by itself."""

        async def connect():
            peer = Peer(self.broker)
            properties["session_expiry_interval"] = 3600
            await peer.connect(client_id, user_name=user_name, clean_start=False, properties=properties)
            if filters:
                await peer.subscribe(*filters, qos=qos)
            if offline:
                await self.broker.disconnect(client_id)
            return peer

        return self.run(connect())

    def publish_all(self, topics, payload=b"x", **options):
        async def publish():
            for topic_name in topics:
                await self.broker.publish(topic_name, payload, **options)

        self.run(publish())

    def reject_all(self, queue, group, count):
        """Make dead letters of the group's next jobs, and return their indexes."""

        async def reject():
            async with self.broker.queues.subscribe("worker", queue, group=group) as session:
                jobs = [await anext(session) for _ in range(count)]
                for job in jobs:
                    await job.reject(requeue=False)
            await self.broker.queues.publish("test", "sync", b"")  # commits after the dead letters
            return [job.index for job in jobs]

        return self.run(reject())
