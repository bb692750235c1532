"""A backend with the generated Python client."""

import os
from pathlib import Path

import openapi_client as magpie

client = magpie.ApiClient(magpie.Configuration(host=os.environ["URL"], access_token=os.environ["KEY"]))
access, cluster, messages, users = magpie.AccessControlApi(client), magpie.ClusterApi(client), magpie.MessagesApi(client), magpie.UsersApi(client)


def publish(request: magpie.NewMessage | magpie.Batch) -> magpie.Published:
    return messages.publish(magpie.NewMessages(request))


def text(payload: str, topic: str = "chat/1") -> magpie.NewMessage:
    return magpie.NewMessage(topic=topic, payload=payload)


print("joined", users.change_memberships(magpie.MembershipChanges(add=[magpie.NewMembership(user="ben", filter="chat/1", history="all")])).changed)
first = publish(magpie.NewMessage(topic="chat/1", payload_base64="/wA=", user_properties={"twice": "1"}))
print("published", bool(first.id))
print("unstored", publish(magpie.NewMessage(topic="other", qos=0)).id is None)
print("batch", len(publish(magpie.Batch(messages=[text("a"), text("b")])).results))
accepted, refused = publish(magpie.Batch(messages=[text("last"), text("c", "chat/#")])).results
print("mixed", bool(accepted.id) and accepted.error is None, refused.status, refused.var_field)
try:
    publish(text("d", "chat/#"))
except magpie.ApiException as error:
    print("refused", error.status, error.data.var_field)
try:
    users.get_user("nobody")
except magpie.ApiException as error:
    print("missing", error.status)

rule = {"effect": "allow", "action": "all", "who": "everybody"}
print("rule", access.add_rules(magpie.NewRules(magpie.SingleRule(pattern="one/#", **rule))).pattern)
rules = access.add_rules(magpie.NewRules([magpie.NewRule(pattern=pattern, **rule) for pattern in ("two/#", "three/#")])).rules
print("rules", len(rules), rules[1].pattern)
exported = cluster.export_configuration().configuration
print("exported", "chat/#" in exported["history"])
print("compared", len(cluster.preview_configuration(magpie.ClusterConfiguration.from_dict(exported)).differences))

[chat] = users.list_chats("ben").chats
print("chat", chat.topic, chat.unread, chat.newest.payload)
print("read", users.mark_chat("ben", "chat/1", magpie.MarkerChange(read=accepted.id)).read == accepted.id)
print("muted", users.list_chats("cem").chats[0].muted_until_ms > 2**53)
[oldest] = [message for message in messages.list_messages("chat/1", limit=10).messages if message.id == first.id]
print("history", oldest.payload_base64, *oldest.user_properties[0])
print("users", users.list_memberships("chat/1").memberships[0].user)
print("ready", cluster.get_status().ready)
Path("backup").write_bytes(cluster.take_backup())
