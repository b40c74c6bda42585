"""Translate the dynamic security plugin, whose file is used in place."""

from __future__ import annotations

import os

from broker.errors import ConfigError
from broker.operations.mosquitto.parser import MosquittoConfig
from broker.operations.mosquitto.plugins import DYNAMIC_SECURITY, Plugin
from broker.operations.mosquitto.scope import Table

OPTION = f"plugin_opt_{DYNAMIC_SECURITY}"


def translate_dynamic_security(config: MosquittoConfig) -> Table:
    plugins = config.plugins
    plugin = next((each for each in plugins.loaded if each.option == DYNAMIC_SECURITY), None)
    if plugin is None:
        return {}
    report = config.report
    for other in plugins.loaded:
        is_same = other.option == plugin.option and other.text(OPTION) == plugin.text(OPTION)
        if not is_same:
            report.add("error", other.heading, "dynamic security cannot be combined with another plugin")
    for listener in config.listeners:
        if not plugins.sources(listener, DYNAMIC_SECURITY) and plugin.directives:
            report.add("error", listener.heading, "lacks dynamic security, which must apply to all listeners")
        for name in ("password_file", "acl_file"):
            for directive in config.security_of(listener).directives.get(name, ()):
                report.add(
                    "error", directive, "cannot be combined with dynamic security; keep only one of them"
                )
    path = plugin.path(OPTION)
    if path and os.access(path, os.R_OK):
        _examine(plugin, path)
    return {"dynamic_security": {"file": path}}


def _examine(plugin: Plugin, path: str) -> None:
    from broker.dynamic_security.file import SecurityFile
    from broker.dynamic_security.model import SEND

    try:
        model = SecurityFile(path).read()
    except ConfigError as error:
        plugin.say("error", OPTION, str(error))
        return
    acls = {acl for role in model.roles.values() for acl in role.acls}
    for acl in acls:
        if acl.acl_type == SEND and acl.allow and not acl.topic.startswith("$CONTROL"):
            plugin.report.use_topic(plugin.heading, acl.topic)
    if model.change_index is not None:  # mosquitto 2.0 writes none
        return
    if any({"%u", "%c"} & set(acl.topic.split("/")) for acl in acls):
        text = "%u and %c stand for the user name and the ClientID, but were plain text in mosquitto 2.0"
        plugin.say("warning", OPTION, text)
    if any(acl.acl_type == "subscribePattern" and acl.topic[0] in "+#" for acl in acls):
        text = "unlike in mosquitto 2.0, the pattern # does not cover $SYS/ or $share/; add ACLs for those"
        plugin.say("warning", OPTION, text)
