"""JSON Web Tokens as passwords."""

import json
import sys
import time
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from broker import ConfigError
from tests.auth.support import PASSWORDS, REFUSED, connected, login, make_open_broker
from tests.auth.tokens import SECRET, SETTINGS, token
from tests.support.peer import Clock, run_async

KEY_FILE = 'auth.jwt = {key_file = "keys", audience = "mqtt"}'


@run_async
async def test_token_names_the_user_and_invalid_ones_are_refused():
    invalid = [token("x" * 32), token(None, "none"), token()[:-3], "eyJ" + "a" * 60_000 + ".a.a"]
    wrong_claims = {
        "exp": [1, None, float("nan"), [], 10**400],
        "sub": ["", None, 5],
        "aud": ["web", None],
        "iss": ["u"],
        "nbf": [time.time() + 500],
    }
    invalid += [token(**{name: value}) for name, values in wrong_claims.items() for value in values]
    async with make_open_broker(SETTINGS + PASSWORDS) as broker:
        assert await login(broker, "ann", token()) == await login(broker, None, token()) == "cy"
        assert await login(broker, "ann", "ann-secret") == "ann"
        assert [await login(broker, "cy", each) for each in invalid] == [REFUSED] * len(invalid)


@pytest.mark.parametrize(
    ("setting", "claims", "expected"),
    [
        ('audiences = ["web", "mobile"]', {"aud": "mobile"}, "cy"),
        ('audiences = ["web", "mobile"]', {"aud": ["other", "web"]}, "cy"),
        ('audiences = ["web", "mobile"]', {"aud": ["other", {}]}, REFUSED),
        ('audiences = ["web"], audience = "a,b"', {"aud": "a,b"}, "cy"),
        ('audience = "app"', {"aud": None, "client_id": "app"}, "cy"),
        ('audience = "app"', {"aud": None, "client_id": "ap"}, REFUSED),
        ('audience = "app"', {"aud": "other", "client_id": "app"}, REFUSED),
        ('audience = "app"', {"aud": [], "client_id": "app"}, REFUSED),
        ("leeway = 0", {"aud": None, "client_id": "app"}, "cy"),
        ("leeway = 0", {"aud": "app"}, REFUSED),
    ],
)
@run_async
async def test_audiences(setting, claims, expected):
    async with make_open_broker(f'auth.jwt = {{secret = "{SECRET}", {setting}}}') as broker:
        assert await login(broker, None, token(**claims)) == expected


@run_async
async def test_expiry_ends_the_connection():
    wall = Clock(time.time())
    async with (
        make_open_broker(SETTINGS, wall=wall) as broker,
        connected(broker, None, token(exp=wall.now + 100)) as first,
        connected(broker, None, token(exp=wall.now + 200, role="admin")) as second,
    ):
        assert second.info.attributes["claims"]["role"] == "admin"
        for client in (first, second):
            assert await client.ping() == "alive"
            wall.now += 101
            await broker.sweep()
            assert await client.ping() == 0xA0


@run_async
async def test_keys_rotate_from_pem_to_a_key_set():
    keys = {
        "ES384": ec.generate_private_key(ec.SECP384R1()),
        "ES256": ec.generate_private_key(ec.SECP256R1()),
        "EdDSA": ed25519.Ed25519PrivateKey.generate(),
        "RS256": rsa.generate_private_key(65537, 2048),
    }
    form = (Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    Path("keys").write_bytes(b"".join(key.public_key().public_bytes(*form) for key in keys.values()))
    tokens = {name: token(key, name) for name, key in keys.items()}
    async with make_open_broker(KEY_FILE) as broker:
        assert {await login(broker, None, each) for each in tokens.values()} == {"cy"}
        assert await login(broker, None, token()) == await login(broker, "cy", "text") == REFUSED
        async with (
            connected(broker, None, tokens["RS256"]) as kept,
            connected(broker, None, tokens["EdDSA"]) as gone,
        ):
            key = jwt.algorithms.RSAAlgorithm.to_jwk(keys["RS256"].public_key(), as_dict=True)
            Path("keys").write_text(json.dumps({"keys": [key]}))
            await broker.reload()
            assert (await kept.ping(), await gone.ping()) == ("alive", REFUSED)


@pytest.mark.parametrize("text", ["", "{", "{}", '{"keys": [1]}', '{"kty": "oct", "k": "YQ"}', "-----BEGIN"])
def test_broken_key_file(text):
    Path("keys").write_text(text)
    with pytest.raises(ConfigError, match=r"keys(: expected only|, line 1)"):
        make_open_broker(KEY_FILE)


def test_missing_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "jwt", None)
    monkeypatch.delitem(sys.modules, "broker.auth.tokens", raising=False)
    with pytest.raises(ConfigError, match="needs the `auth` extra"):
        make_open_broker(SETTINGS)


@pytest.mark.parametrize(
    ("algorithm", "cause"),
    [
        ("Ed25519", "no key of [auth.jwt] is for the token's algorithm 'Ed25519'"),
        ("RS256", "no key of [auth.jwt] is for the token's algorithm 'RS256'"),
        ("x\nERROR forged", r"no key of [auth.jwt] is for the token's algorithm 'x\nERROR forged'"),
        ("HS256", "the token is not signed by any key of [auth.jwt]"),
    ],
)
@run_async
async def test_refusal_names_an_unknown_algorithm(caplog, algorithm, cause):
    caplog.set_level("INFO")
    header = jwt.utils.base64url_encode(json.dumps({"alg": algorithm}).encode()).decode()
    async with make_open_broker(SETTINGS) as broker:
        assert await login(broker, None, f"{header}.{token().partition('.')[2]}") == REFUSED
    assert cause in caplog.text
