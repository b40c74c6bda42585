from django.contrib.auth.models import User
from django.test import TransactionTestCase

from broker.testing import MqttBroker
from fleet.models import Reading
from fleet.mqtt import broker, login


class FleetTests(TransactionTestCase):  # handlers have their own connections, which see only committed rows
    def setUp(self):
        self.mqtt = self.enterContext(MqttBroker(app=broker, timeout=30))

    def test_reading_is_stored(self):
        self.mqtt.publish("devices/pump-7/reading", json={"number": 1, "value": 21.5})
        self.mqtt.wait_until(Reading.objects.exists)
        response = self.client.get("/devices/pump-7/readings")
        self.assertEqual(response.json(), {"readings": [{"number": 1, "value": 21.5}]})

    def test_device_can_count_from_one_again(self):
        for value in (21.5, 22.5):
            self.mqtt.publish("devices/pump-7/reading", json={"number": 1, "value": value})
        self.mqtt.wait_for_handlers()
        self.assertEqual(Reading.objects.count(), 2)

    def test_view_sends_a_command(self):
        self.client.post("/devices/pump-7/restart")
        self.mqtt.expect("cmd/pump-7", json={"restart": True})

    def test_login_checks_the_password(self):
        User.objects.create_user("pump-7", password="secret")
        self.assertIsNone(login("pump-7", "wrong"))
        self.assertEqual(login("pump-7", "secret").subscribe, ("cmd/pump-7",))
