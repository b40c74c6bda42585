import os

import pytest
import trustme

from tests.broadcast.servers import Consul


@pytest.fixture(autouse=True)
def no_consul_environment(monkeypatch):
    for name in list(os.environ):
        if name.startswith("CONSUL_"):
            monkeypatch.delenv(name)


@pytest.fixture(scope="session")
def shared_consul(tmp_path_factory):
    with Consul(tmp_path_factory.mktemp("consul")) as server:
        yield server


@pytest.fixture
def consul(shared_consul):
    shared_consul.clear()
    return shared_consul


@pytest.fixture(scope="session")
def shared_secure_consul(tmp_path_factory):
    folder = tmp_path_factory.mktemp("secure-consul")
    authority = trustme.CA()
    certificate = str(folder / "server.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate)
    with Consul(folder, token="test-token", cert_file=certificate, key_file=certificate) as server:
        server.ca_file = str(folder / "ca.pem")
        authority.cert_pem.write_to_path(server.ca_file)
        yield server


@pytest.fixture
def secure_consul(shared_secure_consul):
    """An agent with ACLs and an additional HTTPS port."""
    shared_secure_consul.clear()
    return shared_secure_consul
