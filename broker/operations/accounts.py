"""The released import path of `broker.User`, and of `Audience` in the signatures of `Broker`."""

from broker.operations.users.accounts import Audience, User

__all__ = ["Audience", "User"]
