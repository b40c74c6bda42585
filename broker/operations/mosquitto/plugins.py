"""Follow the directives that load plugins, and recognize those that can be translated."""

from __future__ import annotations

import re

from broker.operations.mosquitto.scope import Directive, Scope

LOADING = ("plugin", "auth_plugin", "global_plugin", "plugin_load")
OPTION_PREFIXES = ("plugin_opt_", "auth_opt_")
# Each has one option, which has the name of the directive that the plugin replaces.
FILE_PLUGIN = r"(?:.*[\\/])?(?:lib)?mosquitto_(password_file|acl_file)\.(?:so|dll|dylib)"
DYNAMIC_PLUGIN = r"(?:.*[\\/])?(?:lib)?mosquitto_dynamic_security\.(?:so|dll|dylib)"
DYNAMIC_SECURITY = "config_file"  # its option
GO_AUTH_PLUGIN = r"(?:.*[\\/])?[\w-]*go[-_]auth[\w.-]*\.(?:so|dll|dylib)"
UNTRANSLATABLE = (
    "this plugin cannot be translated; the nearest built-in logins are auth.sql for a database, "
    "auth.http for a web service, auth.jwt for tokens, and password and ACL files; anything else needs a hook"
)


def concerns_plugin(name: str) -> bool:
    return name in (*LOADING, "plugin_use") or name.startswith(OPTION_PREFIXES)


class Plugin(Scope):
    """A loaded plugin and its options."""

    option = ""  # `password_file`, `acl_file` or `config_file`; empty for any other plugin
    is_go_auth = False


class Plugins:
    """The plugins of a configuration, and the listeners that use each."""

    def __init__(self, general: Scope) -> None:
        self._general = general
        self._report = general.report
        self.loaded: list[Plugin] = []
        self._named: dict[str, Plugin] = {}
        self._uses: list[tuple[Scope, Plugin, Directive]] = []  # the scope is a listener or the general one
        self._current: Plugin | None = None

    def add(self, directive: Directive, listener: Scope, security: Scope) -> None:
        """Take a directive below *listener*, whose security settings are in *security*."""
        if directive.name == "plugin_load":
            name, *path = directive.value.split(maxsplit=1)
            self._named[name] = self._load(directive, "".join(path))
        elif directive.name in LOADING:
            scope = self._general if directive.name == "global_plugin" else security
            self._uses.append((scope, self._load(directive, directive.value), directive))
        elif directive.name == "plugin_use":
            self._current = self._named.get(directive.word)
            if self._current is None:
                self._report.add("error", directive, "no earlier plugin_load has this name")
            else:
                self._uses.append((listener, self._current, directive))
        else:
            self._add_option(directive)

    def _load(self, directive: Directive, path: str) -> Plugin:
        plugin = self._current = Plugin(directive, self._report, self._general.folder)
        self.loaded.append(plugin)
        if found := re.fullmatch(FILE_PLUGIN, path):
            plugin.option = found[1]
        elif re.fullmatch(DYNAMIC_PLUGIN, path):
            plugin.option = DYNAMIC_SECURITY
        elif re.fullmatch(GO_AUTH_PLUGIN, path):
            plugin.is_go_auth = True
        else:
            self._report.add("error", directive, UNTRANSLATABLE)
        return plugin

    def _add_option(self, directive: Directive) -> None:
        plugin = self._current
        if plugin is None:
            self._report.add("error", directive, "must follow the line that loads its plugin")
        elif plugin.is_go_auth:
            plugin.add(directive._replace(name=f"auth_opt_{directive.name.partition('_opt_')[2]}"))
        elif directive.name.partition("_opt_")[2] == plugin.option:
            plugin.add(directive._replace(name=f"plugin_opt_{plugin.option}"))
        elif plugin.option == DYNAMIC_SECURITY and directive.name.endswith("_opt_password_init_file"):
            self._report.add(
                "note", directive, "pybroker creates no first file; use mosquitto_ctrl dynsec init"
            )
        elif plugin.option:
            self._report.add("error", directive, f"this plugin has only plugin_opt_{plugin.option}")

    def finish(self) -> None:
        """Report the plugins that lack their file."""
        for plugin in self.loaded:
            if plugin.option and not plugin.directives:
                self._report.add("error", plugin.heading, f"needs plugin_opt_{plugin.option}")

    def uses_by(self, listener: Scope) -> list[Directive]:
        return [directive for scope, _, directive in self._uses if scope is listener]

    def used_on(self, listener: Scope) -> list[Plugin]:
        return [plugin for scope, plugin, _ in self._uses if scope in (listener, self._general)]

    def may_check_logins(self, listener: Scope) -> bool:
        """Return True if the listener has a plugin that reads neither a password file nor an ACL file."""
        return any(plugin.option not in ("password_file", "acl_file") for plugin in self.used_on(listener))

    def sources(self, listener: Scope, option: str) -> list[tuple[Scope, str]]:
        """Return the listener's plugins with this option, each with the name of its directive."""
        return [
            (plugin, f"plugin_opt_{option}")
            for plugin in self.used_on(listener)
            if plugin.option == option and plugin.directives
        ]
