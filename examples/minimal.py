"""A broker on tcp://127.0.0.1:1883. Stop it with Ctrl-C.

python examples/minimal.py
pybroker sub -t 'greetings/#' -v &
pybroker pub -t greetings/first -m hello
"""

from broker import Broker

Broker().run()
