"""The broker, its login and its handler. Plain functions run in threads, so they may use the ORM."""

from dataclasses import dataclass

from django.conf import settings
from django.contrib.auth import authenticate

from broker import BackgroundBroker, Message, Permissions
from fleet.models import Reading

broker = BackgroundBroker(listen=settings.MQTT_LISTEN, store="broker.db")


@dataclass
class Measurement:
    number: int
    value: float


@broker.login
def login(user_name: str, password: str) -> Permissions | None:
    if "+" in user_name:  # Django allows it, but in MQTT it is a wildcard
        return None
    if authenticate(username=user_name, password=password) is None:
        return None
    return Permissions(publish=[f"devices/{user_name}/#"], subscribe=[f"cmd/{user_name}"])


@broker.on("devices/{device}/reading")
def save(device: str, measurement: Measurement, message: Message) -> None:
    fields = {"device": device, "number": measurement.number, "value": measurement.value}
    Reading.objects.get_or_create(message_id=message.id, defaults=fields)
