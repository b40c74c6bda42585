"""Only the process that serves requests imports this file, so management commands do not start the broker."""

import os

from django.core.wsgi import get_wsgi_application

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "fleet.settings")
application = get_wsgi_application()

from fleet.mqtt import broker  # noqa: E402  its models need Django to be set up

broker.start(wait=60)  # at a reload, the previous worker has the store until its requests are finished
