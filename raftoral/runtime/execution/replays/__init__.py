"""Runs workflow code on histories: live replays, trials on other code, and their guards."""
