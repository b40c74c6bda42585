"""Logging in with a `.creds` file to a server in operator mode."""

import json
import os
from base64 import urlsafe_b64encode

import nkeys
import pytest

from broker.errors import BrokerError

UNLIMITED = {"subs": -1, "data": -1, "payload": -1}


def make_key(prefix):
    return nkeys.from_seed(nkeys.encode_seed(os.urandom(32), prefix))


def make_jwt(issuer, subject, **claims):
    def encode(data):
        return urlsafe_b64encode(data).rstrip(b"=")

    header = {"typ": "JWT", "alg": "ed25519-nkey"}
    body = {"iss": issuer.public_key.decode(), "sub": subject.public_key.decode(), "iat": 1}
    body["nats"] = {"version": 2, **claims}
    signed = b".".join(encode(json.dumps(part).encode()) for part in (header, body))
    return (signed + b"." + encode(issuer.sign(signed))).decode()


def test_node_logs_in_with_a_credentials_file(make_cluster, tmp_path):
    operator = make_key(nkeys.PREFIX_BYTE_OPERATOR)
    system, account = (make_key(nkeys.PREFIX_BYTE_ACCOUNT) for _ in range(2))
    user, stranger = (make_key(nkeys.PREFIX_BYTE_USER) for _ in range(2))
    limits = UNLIMITED | dict.fromkeys(["conn", "mem_storage", "disk_storage", "streams", "consumer"], -1)
    accounts = {
        system.public_key.decode(): make_jwt(operator, system, type="account"),
        account.public_key.decode(): make_jwt(operator, account, type="account", limits=limits),
    }
    cluster = make_cluster(
        nats_config=f'operator: "{make_jwt(operator, operator, type="operator")}"\n'
        f"system_account: {system.public_key.decode()}\n"
        f"resolver: MEMORY\nresolver_preload: {json.dumps(accounts)}"
    )

    def write_credentials(name, key, newline="\n"):
        lines = [
            "-----BEGIN NATS USER JWT-----",
            make_jwt(account, user, type="user", **UNLIMITED),
            "------END NATS USER JWT------",
            "",
            "-----BEGIN USER NKEY SEED-----",
            key.seed.decode(),
            "------END USER NKEY SEED------\n",
        ]
        (tmp_path / name).write_text("\n".join(lines), newline=newline)
        return tmp_path / name

    with pytest.raises(BrokerError, match="refused the credentials"):
        cluster.node(credentials=write_credentials("wrong.creds", stranger))
    for name, newline in [("unix.creds", "\n"), ("windows.creds", "\r\n")]:
        node = cluster.node(credentials=write_credentials(name, user, newline))
        node.connect(name).publish("t", "x", 1, reason=0)
