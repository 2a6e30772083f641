"""The Django project's own tests, for `manage.py test cases`."""

from django.core.management import call_command
from django.test import SimpleTestCase


class FirstTest(SimpleTestCase):
    def test_an_added_item_is_in_the_cart_and_is_shipped(self):
        task = self.client.get("/add/sample").json()["task"]
        call_command("aegis_worker", batch=True, verbosity=0)

        assert self.client.get("/cart").json() == {"cart": ["sample"]}
        assert self.client.get(f"/status/{task}").json() == {"status": "SUCCESSFUL"}


class SecondTest(FirstTest):
    """A second class, because `--parallel` starts at most one process for each."""
