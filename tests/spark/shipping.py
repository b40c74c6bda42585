"""Runs `spark.ship`."""

from spark import ship


def run_ship(log, target):
    return ship.main(["--log", str(log), "--to", str(target), "--once"])
