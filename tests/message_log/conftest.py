"""The message log syncs often, so its tests use the folders in memory of the hook tests."""

from tests.hook.conftest import tmp_path

__all__ = ["tmp_path"]
