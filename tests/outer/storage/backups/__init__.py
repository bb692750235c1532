"""Chains of backups in a directory and in S3, their encryption, the record of erasures, and the verification of history files.

It needs `weed` of SeaweedFS, `age` and `age-keygen`.
"""
