"""The login methods (password files, JSON Web Tokens and an HTTP callback), and ACL files.

See docs/operations/logins.md and users.md.
"""

from broker.auth.authenticator import Authenticator

__all__ = ["Authenticator"]
