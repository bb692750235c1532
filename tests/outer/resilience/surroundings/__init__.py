"""The host environment: full disks, file limits, slow DNS, changed addresses, file permissions and encodings, logins and metrics.

It needs root, `ip`, `nft`, loop devices, `mkfs.btrfs` and OpenSSL.
"""
