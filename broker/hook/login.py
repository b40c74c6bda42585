"""The result of built-in authentication, which stays with the connection."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf


@dataclass(slots=True)
class Login:
    """A verified identity. The broker closes the connection when it expires or fails `check`."""

    user_name: str
    expires_at: float = inf  # seconds since 1970

    def check(self) -> None:
        """Raise NotAuthorized if a reload has withdrawn the credentials."""


class CertificateLogin(Login):
    """An identity taken from a client certificate, which needs no password."""

    __slots__ = ()
