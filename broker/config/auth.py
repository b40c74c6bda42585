"""The [auth] and [dynamic_security] sections."""

import re
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Literal

from broker.config.schema import (
    HIDDEN,
    BadSetting,
    Between,
    FilePath,
    Interval,
    Like,
    Resolver,
    Section,
    Timeout,
)
from broker.config.urls import SECRET, resolve_sqlite

MIN_JWT_SECRET_BYTES = 32  # [RFC 7518 3.2]

CallbackUrl = Annotated[
    str, Like(r"(https?://[^\s/?@#]+([/?][!-~]*)?)?", "an http:// or https:// URL without a user name")
]


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class JwtAuth(Section):
    """Accept a JSON Web Token as the password. Needs the extra `auth`."""

    NAME: ClassVar[str] = "auth.jwt"

    secret: str = field(default="", repr=False)
    """Shared secret for HS256, HS384 and HS512, of at least 32 bytes."""
    key_file: FilePath = ""
    """The issuer's public keys, as PEM or as a JSON Web Key Set."""
    jwks_url: CallbackUrl = field(default="", repr=False)
    """Where the issuer publishes its JSON Web Key Set. New and removed keys take effect by themselves."""
    issuer: str = ""
    """Required value of the `iss` claim. Empty accepts any."""
    audience: str = ""
    """Required value of the `aud` claim, or of `client_id` in a token without `aud`. If no audience is set,
    tokens with `aud` are refused."""
    audiences: Annotated[tuple[str, ...], Like("(?s:.+)", "strings that are not empty")] = ()
    """Several accepted values, instead of `audience` or besides it."""
    user_claim: str = "sub"
    """The claim that holds the user name."""
    leeway: Interval = 0
    """Allowed difference between the clocks of the issuer and the broker."""

    @property
    def enabled(self) -> bool:
        return bool(self.secret or self.key_file or self.jwks_url)

    def validate(self) -> None:
        if self.secret and len(self.secret.encode()) < MIN_JWT_SECRET_BYTES:
            raise BadSetting("auth.jwt.secret", HIDDEN, f"at least {MIN_JWT_SECRET_BYTES} bytes long")
        if "-----BEGIN" in self.secret:
            raise BadSetting("auth.jwt.secret", HIDDEN, "a shared secret; put a key in auth.jwt.key_file")
        if (self.issuer or self.audience or self.audiences) and not self.enabled:
            allowed = "set, or auth.jwt.jwks_url or auth.jwt.secret, to check an issuer or audience"
            raise BadSetting("auth.jwt.key_file", "", allowed)


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class HttpAuth(Section):
    """Ask a web service whether a client may log in."""

    NAME: ClassVar[str] = "auth.http"

    url: CallbackUrl = field(default="", repr=False)
    """Receives each login as a POST request."""
    format: Literal["emqx", "go-auth-status", "go-auth-json", "go-auth-text"] = "emqx"
    """The form of requests and answers. The `go-auth` values are mosquitto-go-auth's response modes."""
    encoding: Literal["json", "form"] = "json"
    """How the request's body is encoded."""
    authorization: Annotated[str, Like("[ -~]*", "printable ASCII")] = field(default="", repr=False)
    """Value of the request's `Authorization` header."""
    timeout: Timeout = 5.0
    """Time to wait for the answer before refusing the client."""
    cache_time: Interval = 60.0
    """How long an accepted login is remembered. 0 asks every time."""


def resolve_database(url: str, folder: str) -> str:
    """Make the path of a SQLite file relative to *folder*. Raise ValueError."""
    url = url.strip()
    if url.lower().startswith("sqlite:"):
        return resolve_sqlite(url, folder)
    if url in ("", SECRET) or re.fullmatch(r"(?i)(postgres(ql)?|mysql|mariadb)(\+\w+)?://[^\0-\x20]+", url):
        return url
    raise ValueError("a postgresql://, mysql://, mariadb:// or sqlite:/// URL without spaces")


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class SqlAuth(Section):
    """Read users and their topics from a database. See [sql-users.md](../operations/sql-users.md)."""

    NAME: ClassVar[str] = "auth.sql"

    url: Annotated[str, Resolver(resolve_database)] = field(default="", repr=False)
    """A `postgresql://` or `mysql://` URL (with the `sql` extra), or a `sqlite:///` URL."""
    secret_file: FilePath = ""
    """File whose text replaces `{secret}` in `url`."""
    secret_variable: str = ""
    """Environment variable to use instead of that file."""
    user_query: str = ""
    """Returns the password hash of the user `$1`."""
    superuser_query: str = ""
    """Returns true, or a number above 0, if the user may use every topic."""
    acl_query: str = ""
    """Returns all topics of the user. Empty leaves them to the ACL file."""
    sha256_salt: Literal["off", "prefix", "suffix"] = "off"
    """Where the column `salt` stands beside the password in a hexadecimal SHA-256 hash."""
    recheck: Interval = 60.0
    """How often the queries of each connected client are repeated. 0 turns this off."""
    timeout: Timeout = 5.0
    """Time to wait for the database before refusing the client."""

    def validate(self) -> None:
        if self.url and not self.user_query.strip():
            raise BadSetting("auth.sql.user_query", self.user_query, "a query that returns the user's hash")
        if not self.url and (self.user_query or self.superuser_query or self.acl_query):
            raise BadSetting("auth.sql.url", "", "set, to run the queries of auth.sql")
        sources = [key for key in ("secret_file", "secret_variable") if getattr(self, key)]
        if SECRET in self.url and not sources:
            raise BadSetting("auth.sql.secret_file", "", f"set, or else secret_variable, to use {SECRET}")
        if len(sources) > 1:
            raise BadSetting("auth.sql.secret_variable", HIDDEN, "empty beside secret_file")
        if sources and SECRET not in self.url:
            raise BadSetting(f"auth.sql.{sources[0]}", HIDDEN, f"empty unless auth.sql.url has {SECRET}")


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Auth(Section):
    """Who may connect. See [logins.md](../operations/logins.md)."""

    password_file: FilePath = ""
    """File written by `pybroker passwd` or `mosquitto_passwd`."""
    anonymous: Literal["auto", "never", "loopback", "everywhere"] = "auto"
    """Where clients without credentials may connect from. `auto` means `never` if this section has a login
    method, and otherwise follows `protocol.anonymous`."""
    user_name_as_client_id: bool = False
    """Replace the ClientID of each MQTT client with its user name, and refuse clients without one. A user
    then has one connection and one session."""
    failure_delay: Interval = 2.0
    """Longest delay of a refusal after repeated failed logins from one address. 0 never delays."""
    hash_threads: Annotated[int, Between(0, 256)] = 0
    """Threads that verify passwords and tokens. 0 uses half of the cores, and at most 4."""
    jwt: JwtAuth = field(default_factory=JwtAuth)
    http: HttpAuth = field(default_factory=HttpAuth)
    sql: SqlAuth = field(default_factory=SqlAuth)

    @property
    def enabled(self) -> bool:
        """True if there is a way to verify credentials."""
        return bool(self.password_file or self.jwt.enabled or self.http.url or self.sql.url)

    @property
    def brings_rights(self) -> bool:
        """True if logins come with their topics, so that a client without any must not get all."""
        has_callback_rights = self.http.url and self.http.format == "emqx"
        return bool(self.jwt.enabled or has_callback_rights or self.sql.acl_query or self.sql.superuser_query)

    def validate(self) -> None:
        if self.http.url and self.sql.url:
            raise BadSetting("auth.sql.url", HIDDEN, "empty beside auth.http.url; use separate listeners")
        if self.user_name_as_client_id and self.jwt.enabled:
            allowed = "false with auth.jwt, because a token names its user only after the login"
            raise BadSetting("auth.user_name_as_client_id", True, allowed)


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class DynamicSecurity(Section):
    """Users, groups and roles that clients manage over MQTT. See
    [dynamic-security.md](../operations/dynamic-security.md)."""

    NAME: ClassVar[str] = "dynamic_security"

    file: FilePath = ""
    """The JSON file of mosquitto's dynamic security plugin, which `mosquitto_ctrl dynsec init` creates. It
    decides the logins and topics of all listeners, and commands change it."""
