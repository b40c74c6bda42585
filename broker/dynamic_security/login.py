"""Verifies the clients of every listener against the model."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from broker.auth.passwords import Passwords
from broker.auth.throttle import LoginThrottle
from broker.auth.workers import Workers, count_hash_threads
from broker.core.state import Core
from broker.dynamic_security.hook import RoleHook
from broker.dynamic_security.model import Model
from broker.errors import MqttError, NotAuthorized
from broker.hook.base import ClientInfo
from broker.hook.login import KNOWN_USER, CertificateLogin, Login
from broker.packet.packets import Connect
from broker.runtime.diagnostics import quote
from broker.runtime.text_files import in_steps

SOURCE = "dynamic_security.file"


class ModelPasswords(Passwords):
    """Takes its hashes from the model instead of a password file."""

    source = SOURCE

    def prepare_reload(self) -> Callable[[], None]:
        return lambda: None

    def prepare_model(self, model: Model) -> Callable[[], None]:
        clients = in_steps(model.clients.values())
        return self.prepare_hashes({each.name: each.password_hash for each in clients if each.password_hash})


class ModelVerifier:
    """The `Verifier` of all listeners."""

    def __init__(self, core: Core, roles: RoleHook) -> None:
        config = core.config
        self._access = core.access
        self._roles = roles
        self._workers = Workers("auth", count_hash_threads(config.auth.hash_threads))
        self.passwords = ModelPasswords(config.dynamic_security.file, self._workers)
        timeout = config.limits.authentication_timeout
        self._throttle = LoginThrottle(config.auth.failure_delay, timeout, core.clock)

    def may_admit(self, user_name: str) -> bool:
        """A disabled user keeps its claim on a ClientID, since it may be enabled again."""
        return user_name in self._roles.model.clients

    def has_password(self, user_name: str) -> bool:
        return user_name in self.passwords.hashes

    def problems(self) -> Iterator[str]:
        return self._throttle.problems()

    def stop(self) -> None:
        self._workers.stop()
        self.passwords.stop()

    async def on_connect(self, client: ClientInfo, packet: Connect) -> None:
        """Set `client.user_name` to a verified name, or to None for an anonymous client. Raise MqttError."""
        if isinstance(client.login, CertificateLogin):  # the certificate replaces only the password
            client.login = self._log_in(client.login.user_name, client.client_id, None)
        elif client.authentication_method is not None:  # so does an on_auth hook
            client.login = self._log_in(client.user_name or "", client.client_id, None)
        elif packet.user_name or packet.password:
            credentials = (packet.user_name or "", packet.password or b"")
            verify = partial(self._verify, client.client_id, *credentials)
            try:
                client.login = await self._throttle.run(client.address, *credentials, verify)
            except MqttError:
                if self.may_admit(credentials[0]):
                    client.attributes[KNOWN_USER] = True
                raise
        else:
            anonymous = self._access.policies.get(client.listener, self._access.default_policy).anonymous
            if anonymous != "everywhere" and not (anonymous == "loopback" and client.local):
                raise NotAuthorized(f'the client sent no credentials (auth.anonymous = "{anonymous}")')
            client.user_name = packet.user_name = None

    async def _verify(self, client_id: str, user_name: str, password: bytes) -> Login:
        if not password:
            raise NotAuthorized("the client sent a user name without a password")
        return self._log_in(user_name, client_id, await self.passwords.verify(user_name, password))

    def _log_in(self, user_name: str, client_id: str, password: Login | None) -> Login:
        login = ModelLogin(user_name, roles=self._roles, client_id=client_id, password=password)
        login.check()
        return login


@dataclass(slots=True, kw_only=True, repr=False)
class ModelLogin(Login):
    roles: RoleHook
    client_id: str
    password: Login | None

    def check(self) -> None:
        client = self.roles.model.clients.get(self.user_name)
        if client is None:
            problem = "is unknown"
        elif client.is_disabled:
            problem = "is disabled"
        elif client.client_id not in (None, self.client_id):
            problem = f"must use the ClientID {quote(client.client_id)}"
        else:
            return self.password.check() if self.password else None
        raise NotAuthorized(f"user {quote(self.user_name)} {problem} ({SOURCE})")
