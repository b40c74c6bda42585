"""The [acl] section."""

from dataclasses import dataclass

from broker.config.schema import FilePath, Section


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Acl(Section):
    """Restricts the topics that each user may read and write. See [acl.md](../operations/acl.md)."""

    file: FilePath = ""
    """Access rules in the format of mosquitto's `acl_file`. Whatever they do not grant is denied. Without a
    file, a client may use every topic, unless its listener's logins bring permissions."""
