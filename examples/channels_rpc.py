"""Remote procedure calls over channels: a caller finds a calculator by its role.

python examples/channels_rpc.py
"""

import asyncio
import contextlib
import operator

from broker import Broker, ChannelsConfig, Config
from broker.channels import Channel, ChannelClient, ChannelError

METHODS = {"add": operator.add, "divide": operator.truediv}


async def answer(channel: Channel) -> None:
    with contextlib.suppress(ChannelError):  # the caller may leave at any time
        async for request in channel:
            try:
                reply = {"result": METHODS[request["method"]](*request["params"])}
                await channel.send(reply)
            except (ArithmeticError, LookupError, TypeError, ValueError) as error:
                await channel.send({"error": str(error)})


async def serve(calculator: ChannelClient) -> None:
    async with asyncio.TaskGroup() as tasks:
        async for channel in calculator.incoming():
            tasks.create_task(answer(channel))


async def call(client: ChannelClient, method: str, *params: float) -> object:
    """Use one channel per call, so that concurrent calls need no request IDs."""
    calculators = await client.list_by_role("calculator")
    async with await client.open(calculators[0]) as channel:
        await channel.send({"method": method, "params": params})
        return await channel.receive()


async def main() -> None:
    async with Broker(Config(channels=ChannelsConfig(enabled=True)), listen="ws://127.0.0.1:0") as broker:
        url = f"{broker.addresses[0]}/channels"
        async with ChannelClient(url) as calculator, ChannelClient(url) as caller:
            await calculator.connect("calculator")
            serving = asyncio.create_task(serve(calculator))
            await caller.connect("caller")
            calls = call(caller, "add", 2, 3), call(caller, "divide", 7, 2), call(caller, "divide", 1, 0)
            print(*await asyncio.gather(*calls), sep="\n")
        await serving


if __name__ == "__main__":
    asyncio.run(main())
