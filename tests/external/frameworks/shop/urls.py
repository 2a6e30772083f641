"""The views of the Django project."""

import os

from django.http import JsonResponse
from django.urls import path
from jobs import ship


def add(request, item):
    request.session["cart"] = [*request.session.get("cart", []), item]
    return JsonResponse({"task": ship.enqueue(item).id, "pid": os.getpid()})


def cart(request):
    return JsonResponse({"cart": request.session.get("cart", [])})


def status(request, result_id):
    return JsonResponse({"status": ship.get_result(result_id).status})


urlpatterns = [path("add/<item>", add), path("cart", cart), path("status/<result_id>", status)]
