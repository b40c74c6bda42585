"""The JSON members that the file and the commands share. Their names ignore case, as in mosquitto."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Container, Iterator
from typing import Any

from broker.auth.hashes import hash_pbkdf2, parse_hash
from broker.dynamic_security.model import ACL_TYPES, Acl, Client, Group, Links, Role, rank_acl, sort_links

MAX_PRIORITY = 100_000
NO_PRIORITY = -1
MAX_INTEGER = 2**53
HASH_ITERATIONS = 1000  # mosquitto's default
ACL_TYPES_BY_LOWER_CASE = {acl_type.lower(): acl_type for acl_type in ACL_TYPES}

Json = dict[str, Any]

encode = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def to_bytes(text: str) -> bytes:
    """mosquitto keeps bytes that are not UTF-8. They are surrogates in between."""
    return text.encode(errors="surrogateescape")


def decode(text: str) -> Any:
    """Return a document whose names are in lower case. Raise ValueError, which quotes nothing of it."""
    try:
        return json.loads(
            text.strip("\ufeff\0 \t\r\n"), strict=False, object_pairs_hook=_object, parse_constant=_refuse
        )
    except UnicodeError:
        raise ValueError("a string has half of a surrogate pair") from None
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


def _object(pairs: list[tuple[str, Any]]) -> Json:
    members = {}
    for name, value in reversed(pairs):  # of duplicates, the first counts
        if type(value) is str and not value.isascii():
            to_bytes(value)
        members[name.lower()] = value
    return members


def _refuse(constant: str) -> None:
    raise ValueError(f"{constant} is not a JSON value")


# ---- reading; a member of another type counts as missing


def text_of(entry: Any, name: str) -> str | None:
    value = entry.get(name) if type(entry) is dict else None
    return value if type(value) is str else None


def flag_of(entry: Any, name: str, *, default: bool = False) -> bool:
    value = entry.get(name) if type(entry) is dict else None
    return value if type(value) is bool else default


def integer_of(entry: Json, name: str, default: int, limit: int = MAX_INTEGER) -> int:
    value: Any = entry.get(name)
    return int(max(-limit, min(value, limit))) if type(value) in (int, float) else default


def priority_of(entry: Json, default: int = NO_PRIORITY) -> int:
    return integer_of(entry, "priority", default, MAX_PRIORITY)


def objects_of(entry: Json, name: str) -> list[Json]:
    value = entry.get(name)
    return [each for each in value if type(each) is dict] if type(value) is list else []


def named_objects(entry: Json, name: str, key: str) -> Iterator[tuple[str, Json]]:
    """Yield the objects in the list *name* that have the string *key*, each after that string."""
    for each in objects_of(entry, name):
        if (text := text_of(each, key)) is not None:
            yield text, each


def read_role_links(entry: Json, roles: Container[str]) -> Links:
    found = named_objects(entry, "roles", "rolename")
    return sort_links((name, priority_of(each)) for name, each in found if name in roles)


def read_role(name: str, entry: Json) -> Role:
    allows_wildcards = flag_of(entry, "allowwildcardsubs", default=True)
    return Role(name, *read_texts(entry), allows_wildcards, read_acls(entry))


def read_texts(entry: Json) -> tuple[str | None, str | None]:
    return text_of(entry, "textname"), text_of(entry, "textdescription")


def read_acls(entry: Json) -> tuple[Acl, ...]:
    acls: dict[tuple[str, str], Acl] = {}
    for type_name, each in named_objects(entry, "acls", "acltype"):
        acl_type = ACL_TYPES_BY_LOWER_CASE.get(type_name.lower())
        if acl_type and (topic := text_of(each, "topic")):
            acls.setdefault((acl_type, topic), read_acl(acl_type, topic, each))
    return tuple(sorted(acls.values(), key=rank_acl))


def read_acl(acl_type: str, topic: str, entry: Json) -> Acl:
    return Acl(acl_type, topic, priority_of(entry, 0), flag_of(entry, "allow"))


def with_stored_hash(client: Client, entry: Json) -> Client:
    """Give the client the hash in *entry*. An invalid hash stays in the file, but admits nobody."""
    members: Json = {"encoded_password": text_of(entry, "encoded_password")}
    encoded = members["encoded_password"]
    if encoded is None:
        members = {name: text_of(entry, name) for name in ("password", "salt")}
        members["iterations"] = integer_of(entry, "iterations", 0)
        if not all(members.values()):
            return client
        encoded = "$7${iterations}${salt}${password}".format_map(members)
    client = client._replace(hash_members=tuple(members.items()), password_hash=None)
    with contextlib.suppress(ValueError):
        parse_hash(encoded)
        return client._replace(password_hash=encoded)
    return client


def with_password(client: Client, password: str) -> Client:
    """Give the client a new hash, in the form that mosquitto 2.0 and 2.1 both read."""
    _, _, _, salt, digest = hash_pbkdf2(to_bytes(password), HASH_ITERATIONS).split("$")
    return with_stored_hash(client, {"password": digest, "salt": salt, "iterations": HASH_ITERATIONS})


# ---- writing


def write_links(links: Links, key: str) -> list[Json]:
    return [
        {key: name} if priority == NO_PRIORITY else {key: name, "priority": priority}
        for name, priority in links
    ]


def write_client(client: Client) -> Json:
    """Return the members of a client, without its hash and its groups."""
    members = {"username": client.name, "clientid": client.client_id, **_write_texts(client)}
    members |= {"disabled": client.is_disabled or None, "roles": write_links(client.roles, "rolename")}
    return {name: value for name, value in members.items() if value is not None}


def write_group(group: Group, clients: Links) -> Json:
    links = {"roles": write_links(group.roles, "rolename"), "clients": write_links(clients, "username")}
    return {"groupname": group.name, **_write_texts(group), **links}


def write_role(role: Role) -> Json:
    acls = [dict(zip(("acltype", "topic", "priority", "allow"), acl, strict=True)) for acl in role.acls]
    return {
        "rolename": role.name,
        **_write_texts(role),
        "allowwildcardsubs": role.allows_wildcards,
        "acls": acls,
    }


def _write_texts(entry: Client | Group | Role) -> Json:
    texts = {"textname": entry.text_name, "textdescription": entry.text_description}
    return {name: text for name, text in texts.items() if text is not None}
