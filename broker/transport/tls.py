"""TLS: an SSLContext from files, and a Connection made of TLS records."""

from __future__ import annotations

import asyncio
import re
import shlex
import ssl
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Literal

from broker.errors import ConfigError
from broker.transport.base import READ_BYTES, FramingError, LayeredConnection, Octets, RawConnection
from broker.transport.failures import HandshakeError, interrupted, tls_failure, wrong_protocol
from broker.transport.handshake_thread import HandshakeThread
from broker.transport.psk import PSK_CIPHERS, PskContext
from broker.transport.server_name import MAX_HELLO_BYTES, name_in_hello

MAX_RECORD_BYTES = 16 * 1024  # of plaintext

DH_GROUP_FILE = Path(__file__).with_name("ffdhe2048.pem")

_TLS_VERSIONS = {"1.1": ssl.TLSVersion.TLSv1_1, "1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}
_CLIENT_CERTIFICATES = {
    "none": ssl.CERT_NONE,
    "optional": ssl.CERT_OPTIONAL,
    "required": ssl.CERT_REQUIRED,
}


def server_context(
    certfile: str | Path,
    keyfile: str | Path,
    *,
    password: str | None = None,
    chain: str | Path = "",
    client_ca: str | Path | None = None,
    client_certificates: Literal["none", "optional", "required"] = "none",
    minimum: Literal["1.1", "1.2", "1.3"] = "1.2",
    ciphers: str | None = None,
    alpn: Sequence[str] = ("mqtt",),
    pre_shared_keys: Mapping[str, bytes] | None = None,
    psk_hint: str = "",
) -> ssl.SSLContext:
    """Build a server's context from PEM files. Raise ConfigError, naming the file and the problem.

    *ciphers* is an OpenSSL list and does not affect TLS 1.3. A client that offers none of the *alpn*
    protocols is still accepted. With *pre_shared_keys*, *certfile* may be empty.
    """
    if minimum not in _TLS_VERSIONS:
        raise ConfigError(f"TLS: minimum {minimum!r} is unknown; choose 1.1, 1.2 or 1.3")
    has_psk = pre_shared_keys is not None
    context = (PskContext if has_psk else ssl.SSLContext)(ssl.PROTOCOL_TLS_SERVER)
    _set_minimum_version(context, minimum)
    context.options |= ssl.OP_NO_RENEGOTIATION
    if alpn:
        context.set_alpn_protocols(list(alpn))
    if minimum == "1.1":  # OpenSSL allows the signatures of that version only at this level
        ciphers = f"{ciphers or 'DEFAULT'}:@SECLEVEL=0"
    elif has_psk and ciphers is None:
        ciphers = ":".join([PSK_CIPHERS, *(each["name"] for each in context.get_ciphers())])
    if ciphers is not None:
        _set_ciphers(context, ciphers)
    if isinstance(context, PskContext):
        context.use_keys(pre_shared_keys or {}, psk_hint)
    if certfile or not has_psk:
        load_chain(context, Path(certfile), Path(keyfile), password)
    _request_client_certificates(context, client_ca, client_certificates)
    if chain and chain != client_ca:
        _complete_chain(context, Path(chain))
    return context


def _set_minimum_version(context: ssl.SSLContext, minimum: str) -> None:
    if minimum == "1.1":
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            context.minimum_version = _TLS_VERSIONS[minimum]
    else:
        context.minimum_version = _TLS_VERSIONS[minimum]


def _set_ciphers(context: ssl.SSLContext, ciphers: str) -> None:
    try:
        context.set_ciphers(ciphers)
    except ssl.SSLError:
        raise ConfigError(f"TLS: no known cipher in {ciphers!r}; see `openssl ciphers`") from None
    context.load_dh_params(str(DH_GROUP_FILE))  # without a group, OpenSSL skips the DHE suites


def load_chain(context: ssl.SSLContext, certfile: Path, keyfile: Path, password: str | None) -> None:
    _check_pem(certfile, "certificate", b"CERTIFICATE-----")
    key = _check_pem(keyfile, "key", b"PRIVATE KEY-----")
    if password is None and b"ENCRYPTED" in key:
        command = f"openssl pkey -in {shlex.quote(str(keyfile))} -out plain.key"
        raise ConfigError(f"TLS: key {keyfile} is encrypted; decrypt it with `{command}`, and use that file")
    try:
        context.load_cert_chain(certfile, keyfile, lambda: password or "")
    except ssl.SSLError as error:
        raise ConfigError(_chain_problem(error, certfile, keyfile, password)) from error


def _chain_problem(error: ssl.SSLError, certfile: Path, keyfile: Path, password: str | None) -> str:
    if error.reason == "KEY_VALUES_MISMATCH":
        return f"TLS: key {keyfile} does not belong to certificate {certfile}"
    hint = "; is the password right?" if password is not None else ""
    if error.reason in ("EE_KEY_TOO_SMALL", "CA_KEY_TOO_SMALL", "CA_MD_TOO_WEAK"):
        hint = '; replace it, or let a listener use it with tls.ciphers = "DEFAULT:@SECLEVEL=0"'
    return f"TLS: certificate {certfile} with key {keyfile} cannot be loaded: {error.reason or error}{hint}"


def _check_pem(path: Path, what: str, label: bytes) -> bytes:
    try:
        content = path.read_bytes()
    except OSError as error:
        raise ConfigError(f"TLS: {what} {path} cannot be read: {error.strerror}") from error
    if label not in content:
        raise ConfigError(f"TLS: {what} {path} is not a PEM file with a {label.strip(b'-').decode()}")
    return content


def _request_client_certificates(context: ssl.SSLContext, client_ca: str | Path | None, mode: str) -> None:
    if mode not in _CLIENT_CERTIFICATES:
        raise ConfigError(f"TLS: client_certificates {mode!r} is unknown; choose none, optional or required")
    if (client_ca is None) != (mode == "none"):
        raise ConfigError(
            f"TLS: client_certificates is {mode!r} and client_ca is {client_ca!r}; "
            "'optional' and 'required' need a client_ca, 'none' must not have one"
        )
    context.verify_mode = _CLIENT_CERTIFICATES[mode]
    if client_ca is None:
        return
    files = _authority_files(Path(client_ca), "client_ca")
    if not files:
        advice = f"run `openssl rehash {client_ca}`"
        raise ConfigError(f"TLS: client_ca {client_ca} has no hashed certificates; {advice}")
    _load_authorities(context, files, "client_ca")


def _complete_chain(context: ssl.SSLContext, path: Path) -> None:
    """If the certificate's file has no issuers, OpenSSL sends those that it finds among the trusted ones."""
    if context.verify_mode != ssl.CERT_NONE:
        raise ConfigError(
            f"TLS: the authorities in chain {path} would be trusted for client certificates too; "
            "append them to the file in tls.certificate, and leave tls.chain empty"
        )
    _load_authorities(context, _authority_files(path, "chain"), "chain")


def _load_authorities(context: ssl.SSLContext, files: Sequence[Path], what: str) -> None:
    for path in files:
        _check_pem(path, what, b"CERTIFICATE-----")
        try:
            context.load_verify_locations(path)
        except ssl.SSLError as error:
            raise ConfigError(f"TLS: {what} {path} cannot be loaded: {error.reason or error}") from error


def _authority_files(path: Path, what: str) -> list[Path]:
    """Return the file itself, or those of a folder that OpenSSL would trust: the ones named by a hash."""
    try:
        if not path.is_dir():
            return [path]
        named = [each for each in path.iterdir() if re.fullmatch(r"[0-9a-f]{8}\.[0-9]+", each.name)]
        return [each for each in named if each.exists()]  # a link can outlast its certificate
    except OSError as error:
        raise ConfigError(f"TLS: {what} {path} cannot be read: {error.strerror}") from error


async def handshake(
    raw: RawConnection, context: ssl.SSLContext, seconds: float, thread: HandshakeThread | None = None
) -> TlsConnection:
    """Run the server's side of the handshake on *raw*. Raise HandshakeError or SilentPeerError."""
    connection = TlsConnection(raw, context)
    psk_context = context if isinstance(context, PskContext) else None
    identity = None
    prefix = b""

    def step() -> bool:
        nonlocal identity
        try:
            return connection.compute_handshake()
        finally:
            if psk_context and (requested := psk_context.take_requested_identity()) is not None:
                identity = requested

    try:
        async with asyncio.timeout(seconds):
            while data := await raw.read():
                prefix += data[: MAX_HELLO_BYTES - len(prefix)]
                if await connection.continue_handshake(data, step, thread):
                    if psk_context:
                        connection.record_psk(psk_context, identity)
                    connection.peer = connection.peer._replace(server_name=name_in_hello(prefix))
                    return connection
        raise ConnectionError("end of stream")
    except HandshakeError:
        raise
    except ssl.SSLError as error:
        if psk_context and identity is not None:
            raise psk_context.explain_failure(identity) from None
        raise wrong_protocol(prefix, raw.peer.transport, expects_tls=True) or tls_failure(error) from None
    except OSError as error:
        raise interrupted("TLS handshake", prefix, error, seconds) from None


class TlsConnection(LayeredConnection):
    """TLS records over a connection, which it owns. Closing sends close_notify, then ends TCP.

    asyncio's own TLS resets a connection that has unread input, which can destroy the last output.
    """

    __slots__ = ("_closing", "_ended", "_failure", "_incoming", "_outgoing", "_tls", "_unread")

    overhead_bytes = 20_000  # mostly buffered OpenSSL

    def __init__(self, raw: RawConnection, context: ssl.SSLContext) -> None:
        super().__init__(raw)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._ended = False  # the peer sent close_notify
        self._closing = False
        self._unread = b""  # plaintext that the reader did not take
        self._failure: ssl.SSLError | None = None  # for `read` to raise

    async def continue_handshake(
        self, data: bytes, step: Callable[[], bool], thread: HandshakeThread | None
    ) -> bool:
        """Process *data*; return True if the handshake is complete. Raise ssl.SSLError after the alert.

        *step* calls `compute_handshake`. After a cancellation it may still run, so drop this connection.
        """
        self._incoming.write(data)
        try:
            is_complete = step() if thread is None else await thread.run(step)
        except ssl.SSLError:
            self._flush()
            raise
        self._flush()
        if is_complete:
            self.peer = self._raw.peer._replace(certificate=self._tls.getpeercert() or None)
        return is_complete

    def compute_handshake(self) -> bool:
        """Answer the handshake's input so far, without sending. Any thread may call this."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True

    def record_psk(self, context: PskContext, identity: str | None) -> None:
        """Add the key of the complete handshake to `peer`. Raise HandshakeError."""
        self.peer = self.peer._replace(psk=context.finish(self._tls, identity))

    async def read(self) -> bytes:
        while not self._closing:
            data = self._unread or self._decrypt()
            self._unread = b""
            if data or self._ended:
                return data
            if self._closing:
                break
            chunk = await self._raw.read()
            if not chunk and not self._unread:
                break
            self._incoming.write(chunk)
        failure = self._failure
        self._failure = None
        if failure is not None:
            raise FramingError(f"TLS failed: {failure.reason or failure}") from failure
        return b""

    def has_unread(self) -> bool:
        buffered = self._incoming.pending  # perhaps not yet a whole record
        return bool(self._unread or buffered) or self._ended or self._closing or self._raw.has_unread()

    def is_at_end(self) -> bool:
        if self._unread:
            return False
        return self._ended or self._closing or (not self._incoming.pending and self._raw.is_at_end())

    def take(self, chunk: bytes) -> bytes:
        """Pass the plaintext in *chunk* to the reader, and wake `read` if the reader leaves any."""
        if self._unread:
            return chunk
        self._incoming.write(chunk)
        while not self._closing and (plain := self._decrypt()):
            self._unread = plain if self._reader is None else self._reader.take(plain)
            if self._unread or not (self._incoming.pending or self._failure):
                break
        if self._unread or self._ended:
            self._raw.wake()
        return b""

    def write(self, data: Octets) -> None:
        if self._closing:
            return
        try:
            if 0 < len(data) <= READ_BYTES:
                self._tls.write(data)
                self._raw.write(self._outgoing.read())
                return
            for at in range(0, len(data), READ_BYTES):
                self._tls.write(data[at : at + READ_BYTES])
                self._flush()
        except ssl.SSLError:  # only after an earlier failure, which `read` reports
            self.abort()

    def close(self) -> None:
        if self._closing:
            return
        self._closing = True
        try:
            self._tls.unwrap()
        except (ssl.SSLError, ValueError):  # ours is queued; do not wait for the peer's close_notify
            pass
        self._flush()
        self._raw.close()

    def abort(self) -> None:
        self._closing = True
        self._raw.abort()

    def divert(self, sink: Callable[[bytes], None]) -> None:
        def receive(data: bytes) -> None:
            self._incoming.write(data)
            while not self._closing and (plain := self._decrypt()):
                sink(plain)
            if self._ended:
                self.close()

        self._raw.divert(receive)
        receive(b"")  # records that arrived earlier and have not been decrypted

    def _decrypt(self) -> bytes:
        """Return up to READ_BYTES of plaintext. On a failure, close once the earlier data is returned."""
        parts: list[bytes] = []
        room = READ_BYTES
        try:
            # Each read takes a whole record, so OpenSSL keeps no plaintext back.
            while room >= MAX_RECORD_BYTES and self._incoming.pending and self._failure is None:
                part = self._tls.read(MAX_RECORD_BYTES)
                if not part:
                    self._ended = True
                    break
                parts.append(part)
                room -= len(part)
        except ssl.SSLWantReadError:
            pass
        except (ssl.SSLZeroReturnError, ssl.SSLEOFError):
            self._ended = True
        except ssl.SSLError as error:
            self._failure = error
        if self._failure is not None and not parts:
            self.close()  # the alert is in the outgoing bytes
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _flush(self) -> None:
        if self._outgoing.pending:
            self._raw.write(self._outgoing.read())
