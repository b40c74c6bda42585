"""A broker on tcp://127.0.0.1:1883. Stop it with Ctrl-C.

python examples/minimal.py
mosquitto_sub -t 'greetings/#' -v &
mosquitto_pub -t greetings/first -m hello
"""

from broker import Broker

Broker().run()
