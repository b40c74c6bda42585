"""A name whose first address drops every SYN, and an authority without a key usage."""

import contextlib
import socket
import ssl
import subprocess

import pytest

from tests.support.tools import require_tool

NAME = "two-addresses.test"


@pytest.fixture
def silent_address():
    """A loopback listener whose queue is full, so that the kernel ignores further connections."""
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        stack.enter_context(socket.create_connection(listener.getsockname()))
        yield listener.getsockname()


@pytest.fixture
def two_addresses(silent_address, monkeypatch):
    """Make NAME resolve to the silent address, and then to 127.0.0.1."""
    resolve = socket.getaddrinfo

    def getaddrinfo(host, port, family=0, type=0, proto=0, flags=0):
        if host != NAME or flags & socket.AI_NUMERICHOST:
            return resolve(host, port, family, type, proto, flags)
        targets = (silent_address, ("127.0.0.1", port))
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", each) for each in targets]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


@pytest.fixture
def private_authority(tmp_path, monkeypatch):
    """Trust such an authority under Python 3.13's flags. Return a server's context for NAME."""

    def openssl(words):
        command = [require_tool("openssl"), *words.split()]
        subprocess.run(command, cwd=tmp_path, check=True, capture_output=True)

    new_key = "req -x509 -nodes -days 2 -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    openssl(f"{new_key} -subj /CN=authority -keyout ca.key -out ca.pem")
    names = f"-addext subjectAltName=DNS:{NAME} -addext basicConstraints=CA:FALSE"
    openssl(f"{new_key} -subj /CN=server {names} -CA ca.pem -CAkey ca.key -keyout server.key -out server.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    create = ssl.create_default_context

    def create_strict(*arguments, **options):
        context = create(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_strict)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem", tmp_path / "server.key")
    return context
