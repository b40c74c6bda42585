from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            name="Reading",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, verbose_name="ID")),
                ("device", models.CharField(max_length=150)),
                ("number", models.IntegerField()),
                ("value", models.FloatField()),
                ("message_id", models.CharField(max_length=100, unique=True)),
            ],
        ),
    )
