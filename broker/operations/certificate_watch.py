"""Reports the certificates that are outside their dates, or near their end."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from math import inf
from typing import TYPE_CHECKING

from broker.config import Config
from broker.core.service import Problem, Service, SettingsChange
from broker.core.state import Core
from broker.runtime.unix_time import unix_time

if TYPE_CHECKING:
    from broker.transport.certificates import Validity

log = logging.getLogger("broker")

REMINDER_SECONDS = 24 * 3600


def read_certificates(config: Config) -> list[Validity]:
    """Return the dates of the certificates in use. Of a set of authorities, only the last to end counts."""
    own: dict[str, str] = {}  # settings by path
    authorities: dict[str, str] = {}
    for tls in (each.tls for each in config.listener_settings if each.encrypted):
        own[tls.certificate] = "tls.certificate"
        authorities[tls.chain] = "tls.chain"
        if tls.client_certificates != "none":
            authorities[tls.client_ca] = "tls.client_ca"
    if config.http.encrypted:
        own[config.tls.certificate] = "tls.certificate"
    for bridge in config.bridges:
        own.setdefault(bridge.certificate, "bridges.certificate")
        authorities.setdefault(bridge.ca, "bridges.ca")
    if not any((*own, *authorities)):
        return []
    from broker.transport.certificates import read_validities

    found = [each for path, setting in own.items() for each in read_validities(path, setting)]
    for path, setting in authorities.items():
        found += sorted(read_validities(path, setting), key=lambda each: each.not_after)[-1:]
    return found


class CertificateWatch(Service):
    """Keeps the dates of the files as they were loaded, so a renewal without a reload stays a problem."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._certificates: list[Validity] = []
        self._logged_at: dict[str, float] = {}  # by subject

    async def start(self) -> None:
        self.use(read_certificates(self._core.config))

    def prepare_settings(self, config: Config) -> SettingsChange:
        certificates = read_certificates(config)
        return SettingsChange(lambda: self.use(certificates))

    def use(self, certificates: list[Validity]) -> None:
        self._certificates = certificates
        self._logged_at.clear()
        self.sweep(self._core.clock())

    def sweep(self, now: float) -> tuple[()]:
        for subject, text in self._find_problems():
            if now - self._logged_at.get(subject, -inf) >= REMINDER_SECONDS:
                self._logged_at[subject] = now
                log.warning("%s", text)
        return ()

    def problems(self) -> list[Problem]:
        return [Problem(text) for _, text in self._find_problems()]

    def _find_problems(self) -> Iterator[tuple[str, str]]:
        for each in self._certificates:
            if text := each.problem(unix_time(self._core.store_time)):
                yield each.subject, text

    def gauges(self) -> dict[str, int]:
        if not self._certificates:
            return {}
        first_end = min(each.not_after for each in self._certificates)
        return {"certificates/seconds_left": int(first_end - unix_time(self._core.store_time))}
