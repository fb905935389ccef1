"""The cluster: bootstrap, membership, upgrades and tokens."""
