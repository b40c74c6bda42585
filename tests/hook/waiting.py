"""A hook that waits in one event, and one that records what became of the messages."""

from broker import HookBase


class Record(HookBase):
    def __init__(self):
        self.events = []
        self.routed = []
        self.dropped = []

    def on_taken(self, client, message, dup, origin):
        if origin != "sys":
            self.routed.append(message.payload)

    def on_dropped(self, client_id, message, reason):
        self.dropped.append((None if message is None else message.payload, reason))

    def on_disconnect(self, client, reason, text):
        self.events.append("on_disconnect")


def awaiting(event, work):
    async def handle(self, client, subject=None):
        await work()
        return subject if event == "on_subscribe" else None

    return type("Waiting", (HookBase,), {event: handle})()
