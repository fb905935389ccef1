"""Replays the live runs of a node's groups and runs their activities.

A *replay* runs a workflow's code against the stored history of a run, to find out what the run does next. Each Raft
group of the node has its share of the runs. Start with `driver`.

    driver       keeps one group's runs in memory, wakes them, and does what they have decided
    replays      runs workflow code, under time limits
    activities   runs the attempts of activities in tasks, threads and processes
    remote       lets workers and other nodes run such attempts
"""
