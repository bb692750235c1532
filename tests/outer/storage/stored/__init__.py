"""The data directories of all released formats open without loss, and their queued messages are delivered. It needs the Mosquitto clients.

`samples/FORMAT.tar.xz` has the directories of three nodes, and from format 4 on their backups. From format 6 on, `awaiting` is a restored
node that still waits for its history. `making.py` makes a sample once, with the binary of its release. `sample.py` divides the
samples between the default and the long tier.
"""
