"""The 32 commands, as a table of functions. This module does no I/O.

Programs compare the error texts, so those are mosquitto's, and so is the order of the checks. A function
finishes its checks before its first change. It returns the `data` of its response, or None if it is a change.
"""

from __future__ import annotations

import re
from bisect import insort
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, TypeVar

from broker.dynamic_security import members
from broker.dynamic_security.draft import Draft
from broker.dynamic_security.members import NO_PRIORITY, Json, flag_of, objects_of, priority_of, text_of
from broker.dynamic_security.model import (
    ACTIONS,
    MISPLACED_WILDCARD,
    Acl,
    Client,
    Group,
    Links,
    Role,
    has_link,
    rank_acl,
    sort_links,
    without_link,
)
from broker.runtime.text_files import in_steps

INTERNAL_ERROR = "Internal error"
NOUNS = {"username": "Username", "groupname": "Group name", "rolename": "Role name", "topic": "Topic"}

Entry = TypeVar("Entry", Client, Group, Role)


class Refused(Exception):
    """The text is the `error` of the response."""


# ---- arguments


def _string(command: Json, key: str) -> str:
    text = text_of(command, key)
    if text is None:
        raise Refused(f"Invalid/missing {key}")
    return text


def _optional_string(command: Json, key: str, noun: str = "") -> str | None:
    if key in command and text_of(command, key) is None:
        raise Refused(f"Invalid/missing {noun or key}")
    return text_of(command, key)


def _check_text(text: str, noun: str) -> str:
    if re.search("[\0-\x1f\x7f-\x9f\ud800-\udfff\ufdd0-\ufdef]", text) or any(
        ord(each) & 0xFFFE == 0xFFFE for each in text
    ):
        raise Refused(f"{noun} not valid UTF-8")
    return text


def _name(command: Json, key: str) -> str:
    return _check_text(_string(command, key), NOUNS[key])


def _new_name(command: Json, key: str) -> str:
    if not (name := _name(command, key)):
        raise Refused(f"Empty {key}")
    return name


def _client_id(command: Json, noun: str) -> str | None:
    return _check_text(_optional_string(command, "clientid", noun) or "", "Client ID") or None


def _new_texts(command: Json) -> tuple[str | None, str | None]:
    return _optional_string(command, "textname"), _optional_string(command, "textdescription")


def _with_texts(entry: Entry, command: Json) -> Entry:
    name, description = members.read_texts(command)
    if name is not None:
        entry = entry._replace(text_name=name)
    return entry if description is None else entry._replace(text_description=description)


def _find(entries: Mapping[str, Entry], name: str, error: str) -> Entry:
    if name not in entries:
        raise Refused(error)
    return entries[name]


def _client(draft: Draft, name: str) -> Client:
    return _find(draft.model.clients, name, "Client not found")


def _group(draft: Draft, name: str) -> Group:
    return _find(draft.model.groups, name, "Group not found")


def _role(draft: Draft, name: str) -> Role:
    return _find(draft.model.roles, name, "Role not found")


def _role_links(
    draft: Draft,
    command: Json,
    present: Links,
    error: str = "'roles' not an array or missing/invalid rolename",
) -> Links:
    if "roles" not in command:
        return present
    if type(command["roles"]) is not list:
        raise Refused(error)
    for link in command["roles"]:
        if (name := text_of(link, "rolename")) is None:
            raise Refused(error)
        _role(draft, name)
    return members.read_role_links(command, draft.model.roles)


def _checked_links(command: Json, list_name: str, key: str, entries: Mapping[str, object]) -> Links | None:
    """Return the links that a `modify` command gives, or None if it leaves them as they are."""
    if type(command.get(list_name)) is not list:
        return None
    links = []
    for link in objects_of(command, list_name):
        if (name := text_of(link, key)) is None:
            raise Refused(f"'{list_name}' contains an object with an invalid '{key}'")
        if name not in entries:
            raise Refused(f"'{list_name}' contains an object with a '{key}' that does not exist")
        links.append((name, priority_of(link)))
    return sort_links(links)


def _with_link(links: Links, name: str, command: Json, error: str) -> Links:
    if has_link(links, name):
        raise Refused(error)
    return sort_links((*links, (name, priority_of(command))))


def _list(list_name: str, describe: Callable[[Draft, Any], Json], draft: Draft, command: Json) -> Json:
    entries = getattr(draft.model, list_name)
    names = sorted(entries)[max(0, members.integer_of(command, "offset", 0)) :]
    if (count := members.integer_of(command, "count", -1)) >= 0:
        names = names[: max(1, count)]
    is_verbose = flag_of(command, "verbose")
    # Each description is freed once it is encoded. Together they would cause a long garbage collection.
    items = (describe(draft, entries[name]) for name in names) if is_verbose else names
    return {"totalCount": len(entries), list_name: items}


# ---- clients


def create_client(draft: Draft, command: Json) -> None:
    name = _new_name(command, "username")
    password = _optional_string(command, "password")
    client_id = _client_id(command, "client id")
    texts = _new_texts(command)
    if name in draft.model.clients:
        raise Refused("Client already exists")
    roles = _role_links(draft, command, ())
    groups: Links = ()
    for group, link in members.named_objects(command, "groups", "groupname"):
        groups = _with_link(groups, _group(draft, group).name, link, INTERNAL_ERROR)
    client = Client(name, *texts, client_id, roles=roles, groups=groups)
    draft.put_client(client if password is None else members.with_password(client, password))


def modify_client(draft: Draft, command: Json) -> None:
    client = _with_texts(_client(draft, _name(command, "username")), command)
    client = client._replace(roles=_role_links(draft, command, client.roles))
    if (groups := _checked_links(command, "groups", "groupname", draft.model.groups)) is not None:
        client = client._replace(groups=groups)
    if (client_id := text_of(command, "clientid")) is not None:
        client = client._replace(client_id=client_id or None)
    if password := text_of(command, "password"):
        client = members.with_password(client, password)
    draft.put_client(client)


def delete_client(draft: Draft, command: Json) -> None:
    name = _client(draft, _string(command, "username")).name
    del draft.model.clients[name]
    draft.deleted_users.add(name)


def get_client(draft: Draft, command: Json) -> Json:
    return {"client": _describe_client(draft, _client(draft, _name(command, "username")))}


def _describe_client(draft: Draft, client: Client) -> Json:
    connections = [{"address": address} for address in draft.addresses.get(client.name, ())]
    groups = members.write_links(client.groups, "groupname")
    return members.write_client(client) | {"groups": groups, "connections": connections}


def set_disabled(draft: Draft, command: Json, *, is_disabled: bool) -> None:
    draft.put_client(_client(draft, _name(command, "username"))._replace(is_disabled=is_disabled))


def set_client_id(draft: Draft, command: Json) -> None:
    name = _name(command, "username")
    client_id = _client_id(command, "client ID")
    draft.put_client(_client(draft, name)._replace(client_id=client_id))


def set_client_password(draft: Draft, command: Json) -> None:
    name = _name(command, "username")
    if not (password := _string(command, "password")):
        raise Refused("Empty password is not allowed")
    draft.put_client(members.with_password(_client(draft, name), password))


def _client_and_role(draft: Draft, command: Json) -> tuple[Client, str]:
    names = _name(command, "username"), _name(command, "rolename")
    return _client(draft, names[0]), _role(draft, names[1]).name


def add_client_role(draft: Draft, command: Json) -> None:
    client, role = _client_and_role(draft, command)
    draft.put_client(client._replace(roles=_with_link(client.roles, role, command, INTERNAL_ERROR)))


def remove_client_role(draft: Draft, command: Json) -> None:
    client, role = _client_and_role(draft, command)
    draft.put_client(client._replace(roles=without_link(client.roles, role)))


# ---- groups


def create_group(draft: Draft, command: Json) -> None:
    name = _new_name(command, "groupname")
    texts = _new_texts(command)
    if name in draft.model.groups:
        raise Refused("Group already exists")
    draft.model.groups[name] = Group(name, *texts, _role_links(draft, command, (), INTERNAL_ERROR))


def modify_group(draft: Draft, command: Json) -> None:
    group = _with_texts(_group(draft, _name(command, "groupname")), command)
    group = group._replace(roles=_role_links(draft, command, group.roles))
    clients = _checked_links(command, "clients", "username", draft.model.clients)
    draft.model.groups[group.name] = group
    if clients is not None:
        _empty_group(draft, group.name)
        for name, priority in in_steps(clients):
            client = draft.model.clients[name]
            draft.put_client(client._replace(groups=sort_links((*client.groups, (group.name, priority)))))


def delete_group(draft: Draft, command: Json) -> None:
    name = _group(draft, _name(command, "groupname")).name
    if name == draft.model.anonymous_group:
        raise Refused("Deleting the anonymous group is forbidden")
    _empty_group(draft, name)
    del draft.model.groups[name]


def _empty_group(draft: Draft, name: str) -> None:
    for client in in_steps(draft.linked_clients("groups", name)):
        draft.put_client(client._replace(groups=without_link(client.groups, name)))


def get_group(draft: Draft, command: Json) -> Json:
    return {"group": _describe_group(draft, _group(draft, _name(command, "groupname")))}


def _describe_group(draft: Draft, group: Group) -> Json:
    clients = tuple((each.name, NO_PRIORITY) for each in draft.linked_clients("groups", group.name))
    return members.write_group(group, clients)


def _client_and_group(draft: Draft, command: Json) -> tuple[Client, str]:
    names = _name(command, "username"), _name(command, "groupname")
    return _client(draft, names[0]), _group(draft, names[1]).name


def add_group_client(draft: Draft, command: Json) -> None:
    client, group = _client_and_group(draft, command)
    groups = _with_link(client.groups, group, command, "Client is already in this group")
    draft.put_client(client._replace(groups=groups))


def remove_group_client(draft: Draft, command: Json) -> None:
    client, group = _client_and_group(draft, command)
    draft.put_client(client._replace(groups=without_link(client.groups, group)))


def _group_and_role(draft: Draft, command: Json) -> tuple[Group, str]:
    names = _name(command, "groupname"), _name(command, "rolename")
    return _group(draft, names[0]), _role(draft, names[1]).name


def add_group_role(draft: Draft, command: Json) -> None:
    group, role = _group_and_role(draft, command)
    roles = _with_link(group.roles, role, command, "Group is already in this role")
    draft.model.groups[group.name] = group._replace(roles=roles)


def remove_group_role(draft: Draft, command: Json) -> None:
    group, role = _group_and_role(draft, command)
    draft.model.groups[group.name] = group._replace(roles=without_link(group.roles, role))


def get_anonymous_group(draft: Draft, command: Json) -> Json:
    return {"group": {"groupname": draft.model.anonymous_group or ""}}


def set_anonymous_group(draft: Draft, command: Json) -> None:
    draft.model.anonymous_group = _group(draft, _name(command, "groupname")).name


# ---- roles


def create_role(draft: Draft, command: Json) -> None:
    name = _new_name(command, "rolename")
    _new_texts(command)
    if type(command.get("allowwildcardsubs", True)) is not bool:
        raise Refused("Invalid allowwildcardsubs")
    if name in draft.model.roles:
        raise Refused("Role already exists")
    draft.model.roles[name] = members.read_role(name, command)


def modify_role(draft: Draft, command: Json) -> None:
    role = _with_texts(_find(draft.model.roles, _name(command, "rolename"), "Role does not exist"), command)
    if type(command.get("acls")) is list:
        role = role._replace(acls=members.read_acls(command))
    allows_wildcards = flag_of(command, "allowwildcardsubs", default=role.allows_wildcards)
    draft.model.roles[role.name] = role._replace(allows_wildcards=allows_wildcards)


def delete_role(draft: Draft, command: Json) -> None:
    model = draft.model
    name = _role(draft, _name(command, "rolename")).name
    for client in in_steps(draft.linked_clients("roles", name)):
        draft.put_client(client._replace(roles=without_link(client.roles, name)))
    for group in [each for each in model.groups.values() if has_link(each.roles, name)]:
        model.groups[group.name] = group._replace(roles=without_link(group.roles, name))
    del model.roles[name]


def get_role(draft: Draft, command: Json) -> Json:
    return {"role": members.write_role(_role(draft, _name(command, "rolename")))}


def _role_and_acl(draft: Draft, command: Json) -> tuple[Role, Acl, list[Acl]]:
    """Also return the role's ACLs that differ from the command's in their type or topic."""
    role = _role(draft, _name(command, "rolename"))
    acl_type = members.ACL_TYPES_BY_LOWER_CASE.get(_string(command, "acltype").lower())
    if acl_type is None:
        raise Refused("Unknown acltype")
    topic = _name(command, "topic")
    if not topic or MISPLACED_WILDCARD.search(topic):
        raise Refused("Invalid ACL topic")
    others = [each for each in role.acls if each.topic != topic or each.acl_type != acl_type]
    return role, members.read_acl(acl_type, topic, command), others


def add_role_acl(draft: Draft, command: Json) -> None:
    role, acl, acls = _role_and_acl(draft, command)
    if len(acls) < len(role.acls):
        raise Refused("ACL with this topic already exists")
    insort(acls, acl, key=rank_acl)
    draft.model.roles[role.name] = role._replace(acls=tuple(acls))


def remove_role_acl(draft: Draft, command: Json) -> None:
    role, _, acls = _role_and_acl(draft, command)
    if len(acls) == len(role.acls):
        raise Refused("ACL not found")
    draft.model.roles[role.name] = role._replace(acls=tuple(acls))


# ---- the whole file


def get_default_access(draft: Draft, command: Json) -> Json:
    return {"acls": [{"acltype": action, "allow": allow} for action, allow in draft.model.defaults.items()]}


def set_default_access(draft: Draft, command: Json) -> None:
    if type(command.get("acls")) is not list:
        raise Refused("Missing/invalid actions array")
    defaults = draft.model.defaults
    for name, entry in members.named_objects(command, "acls", "acltype"):
        for action in ACTIONS:
            if name.lower() == action.lower():
                defaults[action] = flag_of(entry, "allow", default=defaults[action])


def get_details(draft: Draft, command: Json) -> Json:
    model = draft.model
    counts = {
        "clientCount": len(model.clients),
        "groupCount": len(model.groups),
        "roleCount": len(model.roles),
    }
    return counts | {"changeIndex": model.change_index or 0}


COMMANDS: dict[str, Callable[[Draft, Json], Json | None]] = {
    "createClient": create_client,
    "modifyClient": modify_client,
    "deleteClient": delete_client,
    "getClient": get_client,
    "listClients": partial(_list, "clients", _describe_client),
    "enableClient": partial(set_disabled, is_disabled=False),
    "disableClient": partial(set_disabled, is_disabled=True),
    "setClientId": set_client_id,
    "setClientPassword": set_client_password,
    "addClientRole": add_client_role,
    "removeClientRole": remove_client_role,
    "createGroup": create_group,
    "modifyGroup": modify_group,
    "deleteGroup": delete_group,
    "getGroup": get_group,
    "listGroups": partial(_list, "groups", _describe_group),
    "addGroupClient": add_group_client,
    "removeGroupClient": remove_group_client,
    "addGroupRole": add_group_role,
    "removeGroupRole": remove_group_role,
    "getAnonymousGroup": get_anonymous_group,
    "setAnonymousGroup": set_anonymous_group,
    "createRole": create_role,
    "modifyRole": modify_role,
    "deleteRole": delete_role,
    "getRole": get_role,
    "listRoles": partial(_list, "roles", lambda _, role: members.write_role(role)),
    "addRoleACL": add_role_acl,
    "removeRoleACL": remove_role_acl,
    "getDefaultACLAccess": get_default_access,
    "setDefaultACLAccess": set_default_access,
    "getDetails": get_details,
}
