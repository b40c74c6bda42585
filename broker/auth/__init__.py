"""Built-in authentication: password files, JSON Web Tokens and an HTTP callback.

See docs/operations/security.md.
"""

from broker.auth.authenticator import Authenticator

__all__ = ["Authenticator"]
