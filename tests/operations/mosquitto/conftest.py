import shutil
from pathlib import Path

import pytest

from broker.cli.main import main
from broker.config import load
from tests.bridge.conftest import site as site
from tests.system.end_to_end.conftest import certificates as certificates
from tests.system.end_to_end.conftest import loop_thread as loop_thread


@pytest.fixture
def convert(tmp_path, capsys):
    """Import a file or some lines into broker.toml. Return the configuration and the report."""
    shutil.copytree(Path(__file__).parent / "files", tmp_path, dirs_exist_ok=True)

    def run(source, status=0, encoding="utf-8"):
        if not source.endswith(".conf"):
            (tmp_path / "m.conf").write_bytes(source.encode(encoding))
            source = "m.conf"
        result = main(["import-mosquitto", str(tmp_path / source)])
        out, err = capsys.readouterr()
        assert result == status, err
        (tmp_path / "broker.toml").write_text(out, encoding="ascii")
        return load(tmp_path / "broker.toml", {}), err

    return run
