"""A service that stores the readings of each tenant's devices, and sends them commands.

    pip install fastapi uvicorn
    python devices.py acme pump-7 secret
    uvicorn app:app
    mosquitto_pub -u pump-7 -P secret -q 1 -t acme/pump-7/reading -m '{"number": 1, "value": 21.5}'
    curl http://127.0.0.1:8000/tenants/acme/readings

For several workers, see server.py. The HTTP routes have no login: add yours before you expose them.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import devices
from fastapi import FastAPI, HTTPException
from pydantic import BaseModel

from broker import Broker, Message, RemoteBroker, TopicNameInvalid

broker: Broker | RemoteBroker
if "MQTT_URL" in os.environ:
    broker = RemoteBroker(os.environ["MQTT_URL"], user_name="service", password=os.environ["MQTT_PASSWORD"])
else:
    broker = Broker(listen=os.environ.get("MQTT_LISTEN", "tcp://127.0.0.1:1883"), store="broker.db")
    broker.login(devices.login)


class Reading(BaseModel):
    number: int
    value: float


class Command(BaseModel):
    on: bool


# The default policy sets aside one tenant's junk, and keeps all readings during an outage of the database.
@broker.on("{tenant}/{device}/reading")
def save(tenant: str, device: str, reading: Reading, message: Message) -> None:
    """A message can come again after a crash. The device's number is no key, because a reboot resets it."""
    row = (message.id, message.received_at.timestamp(), tenant, device, reading.number, reading.value)
    devices.query("INSERT INTO reading VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO NOTHING", *row)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    devices.create_tables()
    async with broker:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/tenants/{tenant}/readings")
def list_readings(tenant: str) -> list[tuple[str, int, float]]:
    sql = "SELECT device, number, value FROM reading WHERE tenant = ? ORDER BY time DESC LIMIT 100"
    return devices.query(sql, tenant)


@app.post("/devices/{name}/command")
async def send_command(name: str, command: Command) -> Any:
    """The device answers on the Response Topic of the request."""
    try:
        answer = await broker.request(f"cmd/{name}", json=command, timeout=5)
    except TopicNameInvalid as error:
        raise HTTPException(400, str(error)) from None
    except (TimeoutError, ConnectionError) as error:
        raise HTTPException(504, str(error)) from None
    return answer.json()
