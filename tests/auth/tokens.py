"""Settings for JSON Web Tokens, and tokens that they accept."""

import time

import jwt

SECRET = "s" * 32
SETTINGS = f'auth.failure_delay = 0\nauth.jwt = {{secret = "{SECRET}", audience = "mqtt", issuer = "us"}}\n'


def token(key=SECRET, algorithm="HS256", **changes):
    claims = {"sub": "cy", "exp": time.time() + 600, "aud": "mqtt", "iss": "us"} | changes
    return jwt.encode({name: value for name, value in claims.items() if value is not None}, key, algorithm)
