"""Nodes keep serving through a reconnect storm, a silent node, a partial network partition and the loss of very many clients.
Clients resume their TLS sessions on any node.

It needs root, `ip`, `nft` and OpenSSL. The short variant has 600 clients, and 5,000 in memory. The long variant needs an idle machine:
it has 15,000 clients, also with tokens and without TLS, and a million in memory, which take 12 GiB. `--set many=COUNT` changes that number.
"""
