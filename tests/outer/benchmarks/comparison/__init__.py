"""Measures MagpieMQ beside whichever of Mosquitto, FlashMQ, NATS and RabbitMQ is installed, and writes the figures into the manual and the README.

Each round runs all brokers in turn, on new nodes, and each figure is the median of the rounds.
`--set pgo=BINARY` shows the binary of deploy/pgo/build beside the other, and `--set seconds=N` is the time of one run.
"""
