"""Translate mosquitto-go-auth with one SQL backend, and perhaps its files beside that."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from typing import NamedTuple
from urllib.parse import quote, urlencode

from broker.auth.acl.file import read_rules
from broker.auth.password_file import read_passwords
from broker.auth.sql.queries import Dialect, parse_query
from broker.config.urls import SQLITE
from broker.errors import ConfigError
from broker.operations.mosquitto.plugins import Plugin
from broker.operations.mosquitto.scope import Table

OPTION = "auth_opt_"
# The prefix of each backend's options, and its dialect.
BACKENDS: dict[str, tuple[str, Dialect]] = {
    "postgres": ("pg", "postgresql"),
    "mysql": ("mysql", "mysql"),
    "sqlite": ("sqlite", "sqlite"),
}
QUERIES = {"userquery": "user_query", "superquery": "superuser_query", "aclquery": "acl_query"}
TLS_FILES = ("sslrootcert", "sslcert", "sslkey")
POSTGRESQL_TLS = {mode: mode for mode in ("disable", "require", "verify-ca", "verify-full")}
MYSQL_TLS = {
    "false": "prefer",
    "preferred": "prefer",
    "skip-verify": "require",
    "true": "verify-full",
    "custom": "verify-full",
}
NOTES = {
    r"(\w+_)?hasher\w*": "not needed, because each hash shows its format",
    r"cache\w*|\w+_(cache|jitter)_seconds|redis_cluster_addresses": (
        "not needed; each login asks the database, and auth.sql.recheck applies to connected clients"
    ),
    r"log_\w+": "not needed, because logins are in the broker's own log",
    r"retry_count|\w+_(connect_tries|max_life_time)": "not needed, because the broker reconnects by itself",
    r"mysql_allow_native_passwords|exhaust_backend_first": "not needed",
}
UNSUPPORTED_BACKENDS = (
    "only one of postgres, mysql and sqlite can be translated, with or without files; for other logins, "
    "see auth.http and auth.jwt, and put the topics in an ACL file, because no service is asked about them"
)


class GoAuth(NamedTuple):
    sql: Table
    password_file: str | None = None
    acl_file: str | None = None


def translate_go_auth(plugin: Plugin) -> GoAuth:
    names = (plugin.text(f"{OPTION}backends") or "").replace(" ", "").split(",")
    databases = [name for name in names if name != "files"]
    if len(databases) != 1 or databases[0] not in BACKENDS:
        plugin.say("error", f"{OPTION}backends", UNSUPPORTED_BACKENDS)
        return GoAuth({})
    backend, dialect = BACKENDS[databases[0]]
    prefix = f"{OPTION}{backend}_"
    url = _sqlite_url(plugin) if dialect == "sqlite" else _server_url(plugin, prefix, dialect)
    sql = {"url": url, **_queries(plugin, prefix, dialect)}
    # Without an aclquery, go-auth gives every user all topics.
    if plugin.text(f"{OPTION}disable_superuser") == "true" or "acl_query" not in sql:
        sql.pop("superuser_query", None)
    if dialect == "mysql":
        text = "unlike with go-auth, a user name must have the same case as in the table"
        plugin.say("warning", f"{prefix}userquery", text)
    result = GoAuth(sql, *_files(plugin, "acl_query" in sql)) if "files" in names else GoAuth(sql)
    _report_other_options(plugin)
    return result


def _required(plugin: Plugin, name: str) -> str:
    text = plugin.text(name)
    if text is None:
        plugin.say("error", name, f"go-auth needs {name}")
    return text or ""


def _queries(plugin: Plugin, prefix: str, dialect: Dialect) -> Table:
    _required(plugin, f"{prefix}userquery")
    queries = {}
    for option, name in QUERIES.items():
        if text := plugin.text(prefix + option):
            queries[name] = text
            try:
                parse_query(name, text, dialect)
            except ConfigError as error:
                plugin.say("error", prefix + option, str(error))
    return queries


def _sqlite_url(plugin: Plugin) -> str:
    name = f"{OPTION}sqlite_source"
    source = _required(plugin, name).removeprefix("file:").partition("?")[0]
    path = plugin.resolve(source)
    if source in ("memory", ":memory:"):
        plugin.say("error", name, "the users must be in a file")
    elif not os.access(path, os.R_OK):
        plugin.say("warning", name, f"{path} is missing or unreadable")
    return SQLITE + path


def _server_url(plugin: Plugin, prefix: str, dialect: Dialect) -> str:
    user, password, database = (
        quote(_required(plugin, prefix + name), safe="") for name in ("user", "password", "dbname")
    )
    host = plugin.text(f"{prefix}host") or "localhost"
    port = plugin.number(f"{prefix}port")
    options = _postgresql_tls(plugin, prefix) if dialect == "postgresql" else _mysql_tls(plugin, prefix)
    if dialect == "mysql" and plugin.text(f"{prefix}protocol") == "unix":
        options["unix_socket"] = plugin.resolve(_required(plugin, f"{prefix}socket"))
        host = ""
    elif host.startswith("/"):
        options["host"] = host
        host = ""
    address = (f"[{host.strip('[]')}]" if ":" in host else host) + (f":{port}" if port else "")
    query = urlencode(options, safe="/", quote_via=quote)
    return f"{dialect}://{user}:{password}@{address}/{database}?{query}"


def _tls_files(plugin: Plugin, prefix: str) -> dict[str, str]:
    return {name: path for name in TLS_FILES if (path := plugin.path(prefix + name))}


def _postgresql_tls(plugin: Plugin, prefix: str) -> dict[str, str]:
    name = f"{prefix}sslmode"
    mode = plugin.choice(name, POSTGRESQL_TLS)
    if name not in plugin.directives:
        text = f"TLS is verified, as in the latest go-auth; for a server without TLS, add `{name} disable`"
        plugin.say("warning", name, text)
    options = {"sslmode": mode or "verify-full", **_tls_files(plugin, prefix)}
    if options["sslmode"].startswith("verify") and "sslrootcert" not in options:
        options |= {"sslmode": "verify-full", "sslrootcert": "system"}  # libpq allows only this pair
    return options


def _mysql_tls(plugin: Plugin, prefix: str) -> dict[str, str]:
    name = f"{prefix}sslmode"
    files = _tls_files(plugin, prefix) if plugin.text(name) == "custom" else {}
    return {"sslmode": plugin.choice(name, MYSQL_TLS) or "prefer", **files}


def _files(plugin: Plugin, has_acl_query: bool) -> tuple[str | None, str | None]:
    """Return the password file and the ACL file."""
    paths = (
        _checked_file(plugin, f"{OPTION}files_password_path", read_passwords),
        _checked_file(plugin, f"{OPTION}files_acl_path", _check_rules),
    )
    if all(paths) and has_acl_query:
        text = "each user gets only the rules of its own source: the ACL file, or else the database"
        plugin.say("warning", f"{OPTION}backends", text)
    else:
        text = "the backend files needs files_password_path, files_acl_path and the database's aclquery"
        plugin.say("error", f"{OPTION}backends", text)
    return paths


def _checked_file(plugin: Plugin, name: str, read: Callable[[str], object]) -> str | None:
    """The file must be there, because nothing checks later whether go-auth would read it differently."""
    path = plugin.path(name)
    try:
        if path:
            read(path)
    except ConfigError as error:
        plugin.say("error", name, str(error))
    return path


def _check_rules(path: str) -> None:
    for rule in read_rules(path):
        if rule.access == "deny" or not (rule.is_pattern or rule.user_name):
            raise ConfigError(
                f"{path}, line {rule.line_number}: go-auth reads `deny`, and `topic` without a user, "
                "differently; remove the line or use `pattern`"
            )


def _report_other_options(plugin: Plugin) -> None:
    for name in plugin.untranslated():
        option = name.removeprefix(OPTION)
        is_on = plugin.directives[name][-1].word == "true"
        note = next((text for pattern, text in NOTES.items() if re.fullmatch(pattern, option)), "")
        if option.endswith("_register") or (is_on and option in ("check_prefix", "use_clientid_as_username")):
            plugin.say("error", name, "cannot be translated; the same queries decide on every user name")
        else:
            plugin.say("note" if note else "warning", name, note or "has no effect on these backends")
