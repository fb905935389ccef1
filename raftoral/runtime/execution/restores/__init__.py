"""Keeps a restored cluster from repeating or contradicting the work of the lost one."""
