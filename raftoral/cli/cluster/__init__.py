"""The commands that operate a cluster: its status, nodes, workers, backups, certificates, keys and tokens."""
