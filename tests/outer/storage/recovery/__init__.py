"""Clusters are destroyed and restored: from a backup or from surviving nodes, also under load, and with the commands of the runbook."""
