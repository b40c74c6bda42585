from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from fleet.models import Reading
from fleet.mqtt import broker


def list_readings(request: HttpRequest, device: str) -> HttpResponse:
    latest = Reading.objects.filter(device=device).order_by("-id")[:100]
    return JsonResponse({"readings": list(latest.values("number", "value"))})


@require_POST
def restart(request: HttpRequest, device: str) -> HttpResponse:
    broker.publish(f"cmd/{device}", json={"restart": True})
    return HttpResponse(status=204)


urlpatterns = [
    path("devices/<slug:device>/readings", list_readings),
    path("devices/<slug:device>/restart", restart),
]
