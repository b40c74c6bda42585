"""Makes PyInstaller bundle the files of the dashboard."""

from pathlib import Path

_STATIC = "broker/admin/static"

datas = [(str(Path(__file__).parents[2] / _STATIC), _STATIC)]
