"""Client certificates, revocation, and reloading the TLS files."""

import re
import ssl
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import aiohttp
import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from broker import ConfigError
from broker.cli.main import main
from tests.auth.support import PASSWORDS, REFUSED, connected, login, make_broker, problems
from tests.support.peer import Clock, run_async

TLS = 'tls.certificate = "server.pem"\ntls.client_ca = "ca.pem"\ntls.client_certificates = "optional"\n'
BY_NAME = 'tls.user_name = "common_name"\n'
CRL = 'tls.crl = "crl.pem"\n'
ADDRESS = "tls://127.0.0.1:0"


@pytest.fixture
def authority():
    authority = trustme.CA(organization_name="Zoë's plant")
    authority.cert_pem.write_to_path("ca.pem")
    write_server_certificate(authority)
    write_crl(authority)
    return authority


def write_server_certificate(authority):
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path("server.pem")


def write_crl(authority, *certificates, until=2999):
    Path("crl.pem").write_bytes(
        make_crl(authority, datetime(2020, 1, 1), datetime(until, 1, 1), certificates)
    )


def dated_crl(authority, first_day, last_day):
    """The days count from now."""
    return make_crl(authority, *(datetime.now(UTC) + timedelta(each) for each in (first_day, last_day)))


def make_crl(authority, since, until, certificates=()):
    issuer = x509.load_pem_x509_certificate(authority.cert_pem.bytes()).subject
    builder = x509.CertificateRevocationListBuilder(issuer, since, until)
    for each in certificates:
        serial = x509.load_pem_x509_certificate(each.cert_chain_pems[0].bytes()).serial_number
        builder = builder.add_revoked_certificate(x509.RevokedCertificateBuilder(serial, since).build())
    key = serialization.load_pem_private_key(authority.private_key_pem.bytes(), None)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def context(authority, certificate=None):
    result = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(result)
    if certificate:
        certificate.configure_cert(result)
    return result


@pytest.mark.filterwarnings("ignore:Attribute's length")
@pytest.mark.parametrize("name", [None, "", " "])
@run_async
async def test_certificate_without_a_name_is_refused(authority, name, monkeypatch):
    attribute = x509.NameAttribute
    with monkeypatch.context() as patch:  # cryptography would not write an empty name
        patch.setattr(x509, "NameAttribute", lambda *args, **_: attribute(*args, _validate=False))
        certificate = authority.issue_cert("a.example", common_name=name)
    async with make_broker(TLS + BY_NAME, ADDRESS) as broker:
        assert await login(broker, "ann", tls=context(authority, certificate)) == REFUSED


@pytest.mark.parametrize(("setting", "expected"), [(BY_NAME, ["cy", "cy"]), ("", [REFUSED, "ann"])])
@run_async
async def test_certificate_replaces_the_password_only_if_it_names_the_user(authority, setting, expected):
    tls = context(authority, authority.issue_cert("a.example", common_name="cy"))
    async with make_broker(TLS + PASSWORDS + setting, ADDRESS) as broker:
        assert [await login(broker, tls=tls), await login(broker, "ann", "ann-secret", tls=tls)] == expected
        assert await login(broker, "ann", "ann-secret", tls=context(authority)) == "ann"
        assert await login(broker, "cy", tls=context(authority)) == REFUSED


@run_async
async def test_revocation_applies_to_new_and_connected_clients(authority):
    good, stolen = (authority.issue_cert("a.example") for _ in range(2))
    async with (
        make_broker(TLS + CRL, ADDRESS) as broker,
        connected(broker, tls=context(authority, good)) as kept,
        connected(broker, tls=context(authority, stolen)) as gone,
    ):
        write_crl(authority, stolen)
        await broker.reload()
        assert (await kept.ping(), (await gone.recv()).reason_code) == ("alive", REFUSED)
        assert await login(broker, tls=context(authority, stolen)) == "closed"
        assert await login(broker, tls=context(authority, good)) is None
        write_crl(authority, until=2021)
        assert "(tls.crl) expired on" in (await broker.reload()).warnings[0]
        assert await login(broker, tls=context(authority, good)) == "closed"


@pytest.mark.parametrize(
    ("own", "other", "notice", "status"),
    [
        ([(-1, 29)], [], None, 0),
        ([(-22, 8)], [], None, 0),
        ([(-0.5, 0.5)], [], None, 0),
        ([(-31, -1), (-1, 29)], [], None, 0),  # a new list was appended
        ([(-1, 29), (20, 50)], [], None, 0),
        ([(-23, 7)], [], "expires on", 0),
        ([(-300, 65)], [], "expires on", 0),
        ([(-0.8, 0.2)], [], "expires on", 0),
        ([(-1, 29)], [(-23, 7)], "expires on", 0),
        ([(-31, -1)], [], "expired on", 2),
        ([(-1, 29)], [(-31, -1)], "expired on", 2),
        ([(1, 31)], [], "is not valid before", 2),
    ],
)
def test_check_gives_notice_of_a_revocation_list(authority, own, other, notice, status, capsys):
    second = trustme.CA(organization_name="Second plant")
    lists = [*(dated_crl(authority, *days) for days in own), *(dated_crl(second, *days) for days in other)]
    Path("crl.pem").write_bytes(b"".join(lists))
    Path("broker.toml").write_text(f'listen = "{ADDRESS}"\n{TLS}{CRL}')
    assert main(["check", "broker.toml"]) == status
    verdict = capsys.readouterr().out.splitlines()[-1]
    assert f"(tls.crl) {notice}" in verdict if notice else "crl" not in verdict


@run_async
async def test_running_broker_gives_notice_until_the_list_is_renewed(authority, caplog):
    async def gauge(name):
        async with broker.subscribe(f"$SYS/broker/certificates/{name}") as values:
            return int((await anext(values)).payload)

    hour = 3600
    clock = Clock(time.time())
    Path("crl.pem").write_bytes(dated_crl(authority, 0, 1))
    async with make_broker(TLS + CRL, ADDRESS, clock=clock, wall=clock) as broker:
        for hours, notice in ((17, None), (2, "expires on"), (6, "expired on")):
            clock.now += hours * hour
            caplog.clear()
            await broker.sweep()
            assert [notice in each for each in problems(broker)] == ([True] if notice else [])
            assert f"(tls.crl) {notice}" in caplog.text if notice else "crl" not in caplog.text
            assert await gauge("crls_due") == bool(notice)
        assert await gauge("crl_seconds_left") == pytest.approx(-hour, abs=600)
        Path("crl.pem").write_bytes(dated_crl(authority, 0, 30))
        assert problems(broker)
        await broker.reload()
        assert (problems(broker), await gauge("crls_due")) == ([], 0)


@run_async
async def test_prometheus_gets_the_state_of_the_list(authority):
    token = "0123456789abcdef"
    Path("crl.pem").write_bytes(dated_crl(authority, -9, 1))
    settings = f'{TLS}{CRL}http = {{listen = "127.0.0.1:0", token = "{token}"}}'
    async with make_broker(settings, ADDRESS) as broker, aiohttp.ClientSession() as http:
        response = await http.get(
            f"{broker.http_address}/metrics", headers={"Authorization": f"Bearer {token}"}
        )
        samples = dict(re.findall(r"(?m)^pybroker_(crl\w+) (\S+)$", await response.text()))
    assert samples["crls_due"] == "1"
    assert float(samples["crl_seconds_left"]) == pytest.approx(24 * 3600, abs=600)


@run_async
async def test_server_certificate_is_replaced_only_if_all_files_are_valid(authority):
    successor = trustme.CA()
    valid = Path("crl.pem").read_bytes()
    async with make_broker(TLS + CRL, ADDRESS) as broker:
        write_server_certificate(successor)
        for broken in (b"", valid[:90] + valid[160:], valid + successor.cert_pem.bytes()):
            Path("crl.pem").write_bytes(broken)
            with pytest.raises(ConfigError, match=r"crl\.pem cannot be loaded"):
                await broker.reload()
            assert await login(broker, tls=context(authority)) is None
        write_crl(authority)
        await broker.reload()
        assert await login(broker, tls=context(successor)) is None


@run_async
async def test_each_listener_has_its_own_tls_settings(authority):
    tables = (
        f'[[listeners]]\naddress = "{ADDRESS}"\ntls.client_certificates = "{mode}"\n'
        for mode in ("required", "none")
    )
    async with make_broker(TLS + CRL + "".join(tables), None) as broker:
        assert [await login(broker, tls=context(authority), listener=n) for n in (0, 1)] == ["closed", None]


@run_async
async def test_tls_settings_without_a_tls_listener_cause_a_warning(authority, caplog):
    async with make_broker(TLS, [ADDRESS, "127.0.0.1:0"]):
        assert "not encrypted" not in caplog.text
    async with make_broker(TLS):
        assert "tcp://127.0.0.1:0 is not encrypted" in caplog.text
