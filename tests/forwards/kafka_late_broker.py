"""`pybroker` with a system time of two days ago. libfaketime would disturb librdkafka's timed waits."""

import runpy
import time

SHIFT_SECONDS = 2 * 24 * 3600

if __name__ == "__main__":
    real_time_ns = time.time_ns
    time.time_ns = lambda: real_time_ns() - SHIFT_SECONDS * 10**9
    time.time = lambda: time.time_ns() / 1e9
    runpy.run_module("broker", run_name="__main__")
