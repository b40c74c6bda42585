"""The hook that the guide of 0.13.0 showed. It must keep working, because users have copied it."""

import asyncio
import logging

import psycopg

from broker import HookBase, Unavailable


class DatabaseRights(HookBase):
    def __init__(self, url):  # such as "postgresql://localhost/mqtt"
        self.url = url
        self.prefixes = None  # by User Name

    async def init(self, broker):
        await self.load()
        self.task = asyncio.create_task(self.follow(broker))

    async def stop(self):
        self.task.cancel()

    async def follow(self, broker):
        while True:
            await asyncio.sleep(10)
            before = self.prefixes
            await self.load()
            if self.prefixes != before:
                broker.ask_again()

    async def load(self):
        try:
            self.prefixes = await asyncio.to_thread(self.query)
        except psycopg.Error as error:
            logging.warning("cannot load the rights: %s", error)

    def query(self):
        sql = "SELECT user_name, array_agg(prefix ORDER BY prefix) FROM rights GROUP BY 1"
        with psycopg.connect(self.url, connect_timeout=5) as database:
            return dict(database.execute(sql).fetchall())

    def user_may_receive(self, user_name, client_id, topic_name):
        if self.prefixes is None:
            raise Unavailable("the rights are not loaded yet")
        return topic_name.startswith(tuple(self.prefixes.get(user_name, ())))

    def may_publish(self, client, topic_name):
        return self.user_may_receive(client.user_name, client.client_id, topic_name)
