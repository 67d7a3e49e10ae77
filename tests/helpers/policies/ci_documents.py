"""The Endpoint `ci`, the address and port that it asks from, and policies that select it."""

from helpers.router.home import document

CI = document("Endpoint", "ci", addresses=["10.1.0.5"])
PEER = "10.1.0.5", 40_000


def policy(name="ci", **spec):
    return document("EgressPolicy", name, endpointSelector={"matchLabels": {"app": "ci"}}, **spec)
