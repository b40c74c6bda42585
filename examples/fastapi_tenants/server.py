"""The broker in a process of its own, so that app.py can have several workers.

export MQTT_PASSWORD=$(openssl rand -hex 16)
python server.py &
MQTT_URL=tcp://127.0.0.1:1883 uvicorn app:app --workers 2
"""

import hmac
import os

import devices

from broker import Broker, Permissions

SERVICE_PASSWORD = os.environ["MQTT_PASSWORD"].encode()

broker = Broker(listen=os.environ.get("MQTT_LISTEN", "tcp://127.0.0.1:1883"), store="broker.db")


@broker.login
def login(user_name: str, password: str) -> Permissions | bool | None:
    if user_name == "service":
        return bool(password) and hmac.compare_digest(password.encode(), SERVICE_PASSWORD)
    return devices.login(user_name, password)


if __name__ == "__main__":
    devices.create_tables()
    broker.run()
