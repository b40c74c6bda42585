"""Makes PyInstaller bundle the files of the dashboard, and the Diffie-Hellman group."""

from pathlib import Path

_ROOT = Path(__file__).parents[2]

datas = [
    (str(_ROOT / "broker/operations/admin/static"), "broker/operations/admin/static"),
    (str(_ROOT / "broker/transport/ffdhe2048.pem"), "broker/transport"),
]
