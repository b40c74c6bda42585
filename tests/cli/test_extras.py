import sys

import pytest

from broker.runtime.extras import needs_extra


@pytest.mark.parametrize(
    ("marker", "command"),
    [
        ("pyvenv.cfg", "pip install '.[auth]'"),
        ("pipx_metadata.json", "pipx install --force '.[auth]'"),
        ("uv-receipt.toml", "uv tool install '.[auth]'"),
    ],
)
def test_advice_names_the_tool_that_installed_the_broker(tmp_path, monkeypatch, marker, command):
    (tmp_path / marker).touch()
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    assert f"run {command}" in needs_extra("auth.jwt", "auth")
