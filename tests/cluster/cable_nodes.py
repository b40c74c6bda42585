"""Nodes that serve Action Cable."""

from contextlib import asynccontextmanager

import aiohttp

from tests.cable.support import Server

LISTEN = ("tcp://127.0.0.1:0", "ws://127.0.0.1:0")


class CableNode(Server):
    def __init__(self, node, http):
        self.node = node
        self.port = node.port("ws")
        self.url = f"ws://127.0.0.1:{self.port}/cable"
        self.http = http
        self.sockets = []

    async def send(self, *values, **meta):
        assert await self.post([{"stream": "s", "data": str(each), "meta": meta} for each in values]) == 201

    async def restores(self, client, login=None):
        login = client.login if login is None else login
        return (await self.connect(f"sid={client.sid}&{login}")).first.get("restored", False)

    async def members(self):
        response = await self.request("GET", "/api/presence/s/users")
        return {each["id"]: each["info"] for each in (await response.json()).get("records", ())}


@asynccontextmanager
async def serving(*nodes):
    async with aiohttp.ClientSession() as http:
        servers = [CableNode(node, http) for node in nodes]
        try:
            yield servers
        finally:
            for server in servers:
                for socket in server.sockets:
                    socket.abort()
