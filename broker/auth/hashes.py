"""Password hashes as mosquitto, mosquitto-go-auth, Django and EMQX write them.

Errors never quote a hash, because it may be a plain password.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import os
import re
from dataclasses import dataclass
from types import ModuleType

from broker.runtime.extras import needs_extra

DEFAULT_ITERATIONS = 210_000
GENERATED_ITERATIONS = 1  # a generated password cannot be guessed at any speed
GENERATED_BYTES = 17
MAX_ITERATIONS = 10_000_000
MAX_ARGON2_KIB = 2 << 20
MAX_BCRYPT_COST = 17  # takes about as long as MAX_ITERATIONS
MAX_BCRYPT_PASSWORD_BYTES = 72
MIN_DIGEST_BYTES = 16
MAX_DIGEST_BYTES = 512
SALT_BYTES = 12  # the only length that mosquitto 2.0 reads

_BASE64 = "[A-Za-z0-9+/]"
_SHA512 = re.compile(rf"\$(?:6|7\$([0-9]{{1,12}}))\$({_BASE64}+=*)\$({_BASE64}{{86}}==)")
_ARGON2 = re.compile(
    r"\$argon2(?:id|i|d)\$(?:v=\d\d\$)?m=(\d{1,12}),t=\d{1,3},p=\d{1,3}"
    + rf"\${_BASE64}{{11,}}\${_BASE64}{{16,}}"
)
_BCRYPT = re.compile(r"\$2[aby]\$(\d\d)\$[./A-Za-z0-9]{53}")
_PBKDF2_END = rf"\$([^$]+)\$({_BASE64}+=*)"
_GO_AUTH = re.compile(r"PBKDF2\$(sha256|sha512)\$([0-9]{1,12})" + _PBKDF2_END)
_PHC = re.compile(r"\$pbkdf2-(sha256|sha512)\$i=([0-9]{1,12})(?:,l=[0-9]+)?" + _PBKDF2_END)
_DJANGO = re.compile(r"pbkdf2_(sha256)\$([0-9]{1,12})" + _PBKDF2_END)


class UnknownHash(ValueError):
    def __init__(self, problem: str) -> None:
        super().__init__(f"{problem}; set the password with `pybroker passwd`")
        self.problem = problem


@dataclass(frozen=True, slots=True, repr=False)
class Sha512Hash:
    """`$7$` is PBKDF2-HMAC-SHA512. `$6$` is one salted SHA-512, and has no iterations."""

    iterations: int | None
    salt: bytes
    digest: bytes

    @property
    def cost(self) -> int:
        return self.iterations or 1

    def matches(self, password: bytes) -> bool:
        if self.iterations is None:
            digest = hashlib.sha512(password + self.salt).digest()
        else:
            digest = hashlib.pbkdf2_hmac("sha512", password, self.salt, self.iterations)
        return hmac.compare_digest(digest, self.digest)


@dataclass(frozen=True, slots=True, repr=False)
class Pbkdf2Hash:
    algorithm: str
    cost: int  # the iterations
    salts: tuple[bytes, ...]  # each way to read the salt
    digest: bytes

    def matches(self, password: bytes) -> bool:
        size = len(self.digest)
        digests = (
            hashlib.pbkdf2_hmac(self.algorithm, password, salt, self.cost, size) for salt in self.salts
        )
        return any(hmac.compare_digest(digest, self.digest) for digest in digests)


@dataclass(frozen=True, slots=True, repr=False)
class Sha256Hash:
    prefix: bytes
    suffix: bytes
    digest: bytes
    cost = 1

    def matches(self, password: bytes) -> bool:
        return hmac.compare_digest(hashlib.sha256(self.prefix + password + self.suffix).digest(), self.digest)


@dataclass(frozen=True, slots=True, repr=False)
class BcryptHash:
    encoded: bytes
    cost = DEFAULT_ITERATIONS

    def matches(self, password: bytes) -> bool:
        """The writers of these hashes ignore the rest of a long password, but the library would raise."""
        try:
            return bool(_import_bcrypt().checkpw(password[:MAX_BCRYPT_PASSWORD_BYTES], self.encoded))
        except ValueError:  # the salt is invalid
            return False


@dataclass(frozen=True, slots=True, repr=False)
class Argon2Hash:
    encoded: str
    cost = DEFAULT_ITERATIONS

    def matches(self, password: bytes) -> bool:
        argon2 = _import_argon2()
        try:
            return bool(argon2.PasswordHasher().verify(self.encoded, password))
        except argon2.exceptions.VerificationError:
            return False


PasswordHash = Sha512Hash | Pbkdf2Hash | Sha256Hash | BcryptHash | Argon2Hash


def parse_hash(text: str) -> PasswordHash:
    """Parse the part of a line that follows the user name. Raise ValueError."""
    if match := _SHA512.fullmatch(text):
        iterations = int(match[1]) if match[1] else None
        if iterations is not None:
            _check_iterations(iterations)
        return Sha512Hash(iterations, base64.b64decode(match[2]), base64.b64decode(match[3]))
    if match := _ARGON2.fullmatch(text.removeprefix("argon2")):  # Django's prefix
        if int(match[1]) > MAX_ARGON2_KIB:
            raise ValueError(f"the Argon2 hash needs more than {MAX_ARGON2_KIB >> 20} GiB of memory")
        _import_argon2()
        return Argon2Hash(match[0])
    if match := _BCRYPT.fullmatch(text):
        if not 4 <= int(match[1]) <= MAX_BCRYPT_COST:
            raise ValueError(f"the cost of a bcrypt hash must be from 4 to {MAX_BCRYPT_COST}")
        _import_bcrypt()
        return BcryptHash(text.encode())
    if match := _GO_AUTH.fullmatch(text) or _PHC.fullmatch(text) or _DJANGO.fullmatch(text):
        return _parse_pbkdf2(match)
    if re.fullmatch(r"\$6\$.*\$[./A-Za-z0-9]{86}", text):
        problem = "the hash has crypt's $6$ format, which differs from mosquitto's"
    elif text.startswith(("$6$", "$7$", "$argon2", "$2a$", "$2b$", "$2y$", "PBKDF2$", "pbkdf2_sha256$")):
        problem = "the hash is incomplete, damaged or followed by other text"
    else:
        problem = "the password is not a $6$, $7$, Argon2, bcrypt or PBKDF2 hash"
    raise UnknownHash(problem)


def _parse_pbkdf2(match: re.Match[str]) -> Pbkdf2Hash:
    algorithm, iterations, salt, encoded_digest = match.groups()
    _check_iterations(int(iterations))
    digest = _decode(encoded_digest)
    if not MIN_DIGEST_BYTES <= len(digest) <= MAX_DIGEST_BYTES:
        raise ValueError(f"a PBKDF2 hash must have {MIN_DIGEST_BYTES} to {MAX_DIGEST_BYTES} bytes")
    # go-auth's own format does not show whether its salt is Base64 or text.
    decoded = b"" if match.re is _DJANGO else _decode(salt)
    literal = b"" if match.re is _PHC else salt.encode(errors="surrogateescape")
    return Pbkdf2Hash(algorithm, int(iterations), tuple(filter(None, (decoded, literal))), digest)


def _decode(text: str) -> bytes:
    """Return nothing unless *text* is Base64, with or without padding."""
    text = text.rstrip("=")
    try:
        return base64.b64decode(text + "=" * (-len(text) % 4), validate=True)
    except ValueError:
        return b""


def parse_salted_hash(text: str, salt: bytes, position: str) -> PasswordHash:
    """Parse a hash from a database, where a hexadecimal SHA-256 has its salt in another column."""
    if re.fullmatch("[0-9a-fA-F]{64}", text):
        if salt and position == "off":
            raise ValueError('the hash has a salt; set auth.sql.sha256_salt to "prefix" or "suffix"')
        prefix, suffix = (salt, b"") if position == "prefix" else (b"", salt)
        return Sha256Hash(prefix, suffix, bytes.fromhex(text))
    try:
        return parse_hash(text)
    except UnknownHash as error:
        raise ValueError(error.problem) from None


def hash_pbkdf2(password: bytes, iterations: int = DEFAULT_ITERATIONS, salt: bytes | None = None) -> str:
    """Return a `$7$` hash, by default with a new salt. Raise ValueError."""
    _check_iterations(iterations)
    salt = os.urandom(SALT_BYTES) if salt is None else salt[:SALT_BYTES]
    digest = hashlib.pbkdf2_hmac("sha512", password, salt, iterations)
    return f"$7${iterations}${base64.b64encode(salt).decode()}${base64.b64encode(digest).decode()}"


def generate_password() -> str:
    """Return 136 random bits as 28 letters and digits, which no spreadsheet takes for a number."""
    return base64.b32encode(os.urandom(GENERATED_BYTES)).decode().rstrip("=").lower()


def cost_of(encoded: str) -> int:
    """Return the work of verifying a valid hash, in iterations of PBKDF2. For others it is an estimate."""
    if encoded.startswith("$7$"):  # needs no parsing
        return int(encoded.split("$", 3)[2])
    return 1 if encoded.startswith("$6$") else parse_hash(encoded).cost


def hash_argon2(password: bytes) -> str:
    """Return an Argon2id hash that takes one thread and 19 MiB to verify. Raise ValueError."""
    hasher = _import_argon2().PasswordHasher(time_cost=2, memory_cost=19 * 1024, parallelism=1)
    return str(hasher.hash(password))


def _check_iterations(iterations: int) -> None:
    if not 1 <= iterations <= MAX_ITERATIONS:
        raise ValueError(f"the number of iterations must be from 1 to {MAX_ITERATIONS}")


def _import_argon2() -> ModuleType:
    try:
        import argon2
    except ImportError:
        raise ValueError(needs_extra("Argon2", "auth")) from None
    return argon2


def _import_bcrypt() -> ModuleType:
    try:
        import bcrypt
    except ImportError:
        raise ValueError(needs_extra("bcrypt", "auth")) from None
    return bcrypt
