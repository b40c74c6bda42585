"""The part of the page in which the reader searches the series and plots them. plotly.js draws."""

from __future__ import annotations

import base64
import hashlib
import json
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

MARKUP = """<div class="explorer">
<div class="picker">
<input id="search" type="search" placeholder="Search topics, tags and fields" aria-label="Search the series">
<p class="note"><span id="found" role="status"></span>
<button id="clear" type="button">Clear choice</button></p>
<div id="choices"></div>
</div>
<div id="plots"></div>
</div>
<noscript><div class="empty">The plots of values need JavaScript.</div></noscript>"""


@cache
def scripts() -> tuple[str, ...]:
    """Return plotly.js from the installed package and the page's own script, or nothing without plotly."""
    package = find_spec("plotly")
    if package is None or package.origin is None:
        return ()
    files = (
        Path(package.origin).parent / "package_data" / "plotly.min.js",
        Path(__file__).with_suffix(".js"),
    )
    return tuple(file.read_text("utf-8").replace("</script", "<\\/script") for file in files)


def script_policy() -> str:
    """Return the Content-Security-Policy directive that allows only these scripts."""
    digests = (base64.b64encode(hashlib.sha256(script.encode()).digest()).decode() for script in scripts())
    return "script-src " + " ".join(f"'sha256-{digest}'" for digest in digests)


def script_elements(data: dict[str, Any] | None) -> str:
    text = json.dumps(data, separators=(",", ":"), ensure_ascii=False).replace("<", "\\u003c")
    code = "".join(f"<script>{script}</script>" for script in scripts())
    return f'<script id="series" type="application/json">{text}</script>{code}'
