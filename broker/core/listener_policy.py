"""The rules for logging in that can differ between listeners."""

from __future__ import annotations

from broker.config import Auth, Config, Tls
from broker.hook.base import HookBase
from broker.transport.base import Peer
from broker.transport.crl import RevocationList


class ListenerPolicy:
    """One listener's settings as `Access` uses them."""

    __slots__ = ("anonymous", "anonymous_setting", "authenticator", "name_source", "revoked")

    def __init__(self, config: Config, tls: Tls, auth: Auth, authenticator: HookBase | None = None) -> None:
        self.authenticator = authenticator
        self.name_source = tls.user_name
        self.revoked = RevocationList()  # replaced when the TLS files are loaded
        self.anonymous_setting = "auth.anonymous"
        self.anonymous: str = "never" if auth.anonymous == "auto" else auth.anonymous
        if auth.anonymous == "auto" and not auth.enabled:
            self.anonymous_setting = "protocol.anonymous"
            self.anonymous = config.protocol.anonymous

    def trusts(self, peer: Peer) -> bool:
        """Return True if the peer needs no credentials on a listener without an authenticator."""
        anonymous = self.anonymous
        return (
            anonymous == "everywhere"
            or (anonymous == "loopback" and peer.local)
            or peer.certificate is not None
        )
