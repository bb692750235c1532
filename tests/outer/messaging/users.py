"""The users of the suites `backend` and `push`."""

from kit.cluster import Node

BACKEND = ("backend", "backend-secret")
PEOPLE = ("people", "people-secret")
ALLOW_ALL = {"effect": "allow", "action": "all", "who": "everybody", "pattern": "#"}


def add_user(node: Node, name: str) -> tuple[str, str]:
    """Returns the name and the password."""
    node.api.call("POST", f"/users/{name}", {"password": f"{name}-secret"}, 201)
    return name, f"{name}-secret"


def add_backend_and_people(node: Node) -> None:
    """Only the backend may read events."""
    for name, _ in (BACKEND, PEOPLE):
        add_user(node, name)
    node.api.call("POST", "/acl", [ALLOW_ALL, {"effect": "allow", "action": "subscribe", "who": "user:backend", "pattern": "$events/#"}], 201)
