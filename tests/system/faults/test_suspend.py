"""The time for which the machine is suspended counts for expiries and delays."""

import subprocess
from contextlib import closing
from pathlib import Path

from tests.support.tools import require_tool
from tests.system.faults.scene import Scene

HOUR = 3600


def test_command_expires_and_job_runs_after_a_night(tmp_path):
    library = tmp_path / "suspend.so"
    source = Path(__file__).with_name("suspend.c")
    subprocess.run([require_tool("cc", install="gcc"), "-shared", "-fPIC", "-o", library, source], check=True)
    environ = {"LD_PRELOAD": str(library), "SUSPEND_FILE": str(tmp_path / "slept")}
    with closing(Scene(tmp_path, environ=environ)) as scene:
        scene.start()
        scene.session("device", "command", qos=1, keep=24 * HOUR)
        scene.session("worker", "$queue/jobs", qos=1, keep=24 * HOUR)
        sender = scene.client("sender")
        sender.publish("command", "stale", 1, message_expiry_interval=HOUR)
        sender.publish("command", "fresh", 1, message_expiry_interval=10 * HOUR)
        sender.publish("$queue/jobs", "later", 1, user_property=[("queue-delay", str(10 * HOUR))])
        sender.publish("$queue/jobs", "due", 1, user_property=[("queue-delay", str(HOUR))])
        (tmp_path / "slept").write_bytes(bytes(8 * HOUR))
        command = scene.client("device", keep=24 * HOUR, session_present=True).expect("PUBLISH")
        assert command.payload == b"fresh" and command.properties["message_expiry_interval"] <= 2 * HOUR
        assert (
            scene.client("worker", keep=24 * HOUR, session_present=True).expect("PUBLISH").payload == b"due"
        )
        scene.client("late").publish("command", "stored", 1, reason=0)
        assert "has not answered" not in scene.broker.log()
