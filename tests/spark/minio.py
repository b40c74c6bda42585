"""A MinIO server on loopback, and the environment that points every S3 client at it and nowhere else."""

import os
import subprocess
import time
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

from tests.support.ports import free_port
from tests.support.tools import require_tool

INSTALLED = Path(__file__).parents[2] / "build" / "minio" / "bin" / "minio"
CONSOLE_PORT = 13333  # MinIO refuses to serve there, even with its console off
BUCKET = "lake"
USER = "test-user"
PASSWORD = "test-password"


@contextmanager
def minio_server(folder):
    """Run a server that has BUCKET, and yield the environment variables for its clients."""
    program = require_tool("minio", str(INSTALLED), install="minio-server from conda-forge")
    port = next(each for each in iter(free_port, None) if each != CONSOLE_PORT)
    (folder / "data" / BUCKET).mkdir(parents=True)
    environment = {
        "HOME": str(folder),
        "MINIO_ROOT_USER": USER,
        "MINIO_ROOT_PASSWORD": PASSWORD,
        "MINIO_UPDATE": "off",
        "MINIO_CALLHOME_ENABLE": "off",
        "MINIO_BROWSER": "off",
    }
    command = [program, "server", "--quiet", "--address", f"127.0.0.1:{port}", folder / "data"]
    with subprocess.Popen(command, env=environment) as process:
        try:
            deadline = time.monotonic() + 120
            while not is_ready(port):
                assert process.poll() is None and time.monotonic() < deadline, "MinIO did not start"
                time.sleep(0.1)
            yield {
                "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
                "AWS_REGION": "us-east-1",
                "AWS_ACCESS_KEY_ID": USER,
                "AWS_SECRET_ACCESS_KEY": PASSWORD,
                "AWS_EC2_METADATA_DISABLED": "true",
                "AWS_CONFIG_FILE": os.devnull,
                "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
                "NO_PROXY": "127.0.0.1",
                "no_proxy": "127.0.0.1",
            }
        finally:
            process.kill()


def is_ready(port):
    with suppress(OSError), closing(HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
        connection.request("GET", "/minio/health/cluster")
        return connection.getresponse().status == 200
    return False
