from django.db import models


class Reading(models.Model):
    device = models.CharField(max_length=150)
    number = models.IntegerField()
    value = models.FloatField()

    class Meta:
        unique_together = ("device", "number")  # a message can come again after a crash
