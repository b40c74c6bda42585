"""Password hashes in mosquitto's formats. Errors never quote a hash, because it may be a plain password."""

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
SALT_BYTES = 12  # the only length that mosquitto 2.0 reads

_BASE64 = "[A-Za-z0-9+/]"
_SHA512 = re.compile(rf"\$(?:6|7\$([0-9]{{1,12}}))\$({_BASE64}+=*)\$({_BASE64}{{86}}==)")
_ARGON2 = re.compile(
    r"\$argon2(?:id|i|d)\$(?:v=\d\d\$)?m=(\d{1,12}),t=\d{1,3},p=\d{1,3}"
    + rf"\${_BASE64}{{11,}}\${_BASE64}{{16,}}"
)


@dataclass(frozen=True, slots=True, repr=False)
class Sha512Hash:
    """`$7$` is PBKDF2-HMAC-SHA512. `$6$` is one salted SHA-512, and has no iterations."""

    iterations: int | None
    salt: bytes
    digest: bytes

    def matches(self, password: bytes) -> bool:
        if self.iterations is None:
            digest = hashlib.sha512(password + self.salt).digest()
        else:
            digest = hashlib.pbkdf2_hmac("sha512", password, self.salt, self.iterations)
        return hmac.compare_digest(digest, self.digest)


@dataclass(frozen=True, slots=True, repr=False)
class Argon2Hash:
    encoded: str

    def matches(self, password: bytes) -> bool:
        argon2 = _import_argon2()
        try:
            return bool(argon2.PasswordHasher().verify(self.encoded, password))
        except argon2.exceptions.VerificationError:
            return False


PasswordHash = Sha512Hash | Argon2Hash


def parse_hash(text: str) -> PasswordHash:
    """Parse the part of a line that follows the user name. Raise ValueError."""
    if match := _SHA512.fullmatch(text):
        iterations = int(match[1]) if match[1] else None
        if iterations is not None:
            _check_iterations(iterations)
        return Sha512Hash(iterations, base64.b64decode(match[2]), base64.b64decode(match[3]))
    if match := _ARGON2.fullmatch(text):
        if int(match[1]) > MAX_ARGON2_KIB:
            raise ValueError(f"the Argon2 hash needs more than {MAX_ARGON2_KIB >> 20} GiB of memory")
        _import_argon2()
        return Argon2Hash(text)
    if re.fullmatch(r"\$6\$.*\$[./A-Za-z0-9]{86}", text):
        problem = "the hash has crypt's $6$ format, which differs from mosquitto's"
    elif text.startswith(("$6$", "$7$", "$argon2")):
        problem = "the hash is incomplete, damaged or followed by other text"
    else:
        problem = "the password is not a $6$, $7$ or Argon2 hash"
    raise ValueError(f"{problem}; set the password with `pybroker passwd`")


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
    """Return the work of verifying a valid hash, in iterations of PBKDF2. That of Argon2 is an estimate."""
    if encoded.startswith("$7$"):
        return int(encoded.split("$", 3)[2])
    return 1 if encoded.startswith("$6$") else DEFAULT_ITERATIONS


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
