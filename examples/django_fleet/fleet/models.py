from django.db import models


class Reading(models.Model):
    device = models.CharField(max_length=150)
    number = models.IntegerField()
    value = models.FloatField()
    message_id = models.CharField(max_length=100, unique=True)  # a message can come again after a crash
