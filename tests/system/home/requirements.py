"""Print the packages that Home Assistant would download at its first start. Run this with its Python."""

import json
from importlib.resources import files

from homeassistant.const import Platform

integrations = ["mqtt", "frontend", "analytics", "backup", "network", *map(str, Platform)]
for name in integrations:  # grows during the loop
    manifest = json.loads((files("homeassistant") / "components" / name / "manifest.json").read_text())
    needed = {*manifest.get("dependencies", ()), *manifest.get("after_dependencies", ())}
    integrations += sorted(needed.difference(integrations))
    if name != "frontend":  # install.sh accepts any build of it
        print(*manifest.get("requirements", ()), sep="\n")
