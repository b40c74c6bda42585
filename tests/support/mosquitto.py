"""Stopping a mosquitto server that a test has started."""

from tests.support.waiting import wait_until


def stop_mosquitto(process):
    """Repeat SIGTERM, because mosquitto 2.0 can miss one that arrives while it logs "running"."""

    def has_ended():
        process.terminate()
        return process.poll() is not None

    wait_until(has_ended, "mosquitto to stop")
