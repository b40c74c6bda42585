"""Private JSON channels between two clients. See docs/messaging/channels.md."""

from broker.channels.client import Channel, ChannelClient, ChannelError

__all__ = ["Channel", "ChannelClient", "ChannelError"]
