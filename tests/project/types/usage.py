"""Uses that the manual describes in words. Type checkers must accept them; the file is never run."""

import asyncio
from pathlib import Path
from typing import assert_type

from broker import (
    BackgroundBroker,
    Broker,
    ClientInfo,
    Config,
    Connect,
    HookBase,
    Message,
    NotAuthorized,
    ReasonCode,
    SessionInfo,
    Store,
    SubscribeRequest,
    Tls,
)
from broker.hook.base import BrokerApi
from broker.testing import MqttBroker


class PlainMethods(HookBase):
    def init(self, broker: BrokerApi) -> None:
        self.broker = broker

    def on_connect(self, client: ClientInfo, packet: Connect) -> bool:
        return client.user_name == "ann"

    def on_subscribe(self, client: ClientInfo, request: SubscribeRequest) -> SubscribeRequest | bool:
        return False

    def on_publish(self, client: ClientInfo, message: Message) -> ReasonCode:
        return ReasonCode.QUOTA_EXCEEDED

    def may_publish(self, client: ClientInfo, topic_name: str) -> NotAuthorized:
        return NotAuthorized()

    def on_accepted(self, client: ClientInfo, message: Message) -> type[NotAuthorized]:
        return NotAuthorized


class AsyncMethods(HookBase):
    async def init(self, broker: Broker) -> None:
        await super().init(broker)
        self.broker = broker

    async def on_connected(self, client: ClientInfo) -> None:
        await self.broker.delete_session(client.client_id)

    async def on_subscribe(self, client: ClientInfo, request: SubscribeRequest) -> bool:
        return False

    async def on_publish(self, client: ClientInfo, message: Message) -> ReasonCode | None:
        return ReasonCode.QUOTA_EXCEEDED


def paths() -> None:
    config = Config(store=Store(path=Path("x")), tls=Tls(certificate=Path("c"), key=Path("k")))
    Broker(config, hooks=[PlainMethods(), AsyncMethods()], store=Path("y"))


def blocking(broker: BackgroundBroker) -> None:
    assert_type(broker.publish("a", "b", qos=1), int)
    assert_type(broker.list_sessions(), list[SessionInfo])
    assert_type(next(broker.subscribe("a")), Message)


def synchronous_test(kit: MqttBroker) -> None:
    assert_type(kit.expect("a").payload, bytes)
    assert_type(kit.wait_for_connection().client_id, str)
    assert_type(kit.wait_for_refusal().reason, int)
    kit.expect("a")


async def asynchronous_test(kit: MqttBroker) -> None:
    assert_type((await kit.expect("a")).payload, bytes)
    assert_type(await asyncio.create_task(kit.wait_for_subscription("a")), ClientInfo)


application = BackgroundBroker()


@application.on("{device}/reading", concurrency=2)
def save(device: str, value: float) -> bool:
    assert_type(application.request("cmd", json={"on": True}, timeout=5), Message)
    return True


assert_type(save("pump", 1.5), bool)
