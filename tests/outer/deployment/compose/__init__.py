"""The Compose files, as an operator uses them: the tutorial in two browsers, with `docker compose` and an image around the given binary.

With --long, the tutorial compiles its image and runs to its end, and an installation of an older release is upgraded with `docker-compose` 1:
settings, mistakes, the load balancer, the loss of the quorum, the restart policy, backups and a certificate reload. That needs an optimized binary.

The suite needs root, Docker, Compose 1 and 5, Chromium, Node and `socat`.
"""
