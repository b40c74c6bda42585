"""Runs a real proxy on a socket that the test has bound."""

import contextlib
import os
import subprocess


@contextlib.contextmanager
def running(command, sock, **environ):
    """Run a proxy on an inherited socket, so that there is no race for its port."""
    with subprocess.Popen(command, pass_fds=[sock.fileno()], env=os.environ | environ) as process:
        try:
            yield
        finally:
            process.terminate()
