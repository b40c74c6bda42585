"""Reports the certificates and revocation lists that are outside their dates, or near their end."""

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
    """Return the dates of the certificates and CRLs in use. Of a set of authorities, the latest counts."""
    own: dict[str, str] = {}  # settings by path
    authorities: dict[str, str] = {}
    crls: dict[str, None] = {}
    for tls in (each.tls for each in config.listener_settings if each.encrypted):
        own[tls.certificate] = "tls.certificate"
        authorities[tls.chain] = "tls.chain"
        if tls.client_certificates != "none":
            authorities[tls.client_ca] = "tls.client_ca"
            crls[tls.crl] = None
    if config.http.encrypted:
        own[config.tls.certificate] = "tls.certificate"
    for bridge in config.bridges:
        own.setdefault(bridge.certificate, "bridges.certificate")
        authorities.setdefault(bridge.ca, "bridges.ca")
    if not any((*own, *authorities)):
        return []
    from broker.transport.certificates import read_crl_validities, read_validities

    found = [each for path, setting in own.items() for each in read_validities(path, setting)]
    for path, setting in authorities.items():
        found += sorted(read_validities(path, setting), key=lambda each: each.not_after)[-1:]
    return found + [each for path in crls for each in read_crl_validities(path)]


class CertificateWatch(Service):
    """Keeps the dates of the files as they were loaded, so a renewal without a reload stays a problem."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._certificates: list[Validity] = []
        self._logged_at: dict[tuple[str, bool], float] = {}  # by subject, and whether it was still valid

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
        for each, text in self._find_problems():
            key = (each.subject, each.includes(self._now()))
            if now - self._logged_at.get(key, -inf) >= REMINDER_SECONDS:
                self._logged_at[key] = now
                log.warning("%s", text)
        return ()

    def problems(self) -> list[Problem]:
        return [Problem(text) for _, text in self._find_problems()]

    async def review(self) -> tuple[list[str], list[str]]:
        return [text for each, text in self._find_problems() if each.is_crl], []

    def refuses_clients(self) -> bool:
        """Return True if a revocation list is outside its dates."""
        return any(each.is_crl and not each.includes(self._now()) for each in self._in_effect())

    def _now(self) -> float:
        return unix_time(self._core.store_time)

    def _in_effect(self) -> list[Validity]:
        """A file may have several lists of one authority, of which OpenSSL prefers one that is valid."""
        if not self._certificates:
            return []
        now = self._now()
        best_last = sorted(self._certificates, key=lambda each: (each.includes(now), each.not_after))
        best = {each.subject: each for each in best_last}
        return [each for each in self._certificates if best[each.subject] is each]

    def _find_problems(self) -> Iterator[tuple[Validity, str]]:
        for each in self._in_effect():
            if text := each.problem(self._now()):
                yield each, text

    def gauges(self) -> dict[str, int]:
        now = self._now()
        in_effect = self._in_effect()
        gauges = {}
        if ends := [each.not_after for each in in_effect if not each.is_crl]:
            gauges["certificates/seconds_left"] = int(min(ends) - now)
        if crls := [each for each in in_effect if each.is_crl]:
            gauges["certificates/crl_seconds_left"] = int(min(each.not_after for each in crls) - now)
            gauges["certificates/crls_due"] = sum(bool(each.problem(now)) for each in crls)
        return gauges
