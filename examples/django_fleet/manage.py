"""A Django site whose users are devices, and which stores their readings with the ORM.

    pip install django gunicorn
    python manage.py migrate
    python manage.py createsuperuser --username pump-7
    gunicorn --threads 8 fleet.wsgi       # or: python manage.py runserver
    mosquitto_pub -u pump-7 -P PASSWORD -q 1 -t devices/pump-7/reading -m '{"number": 1, "value": 21.5}'
    curl http://127.0.0.1:8000/devices/pump-7/readings

`python manage.py test` runs fleet/tests.py. The views have no login: add yours before you expose them.
"""

import os
import sys

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "fleet.settings")
    execute_from_command_line(sys.argv)
