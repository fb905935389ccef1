"""The time-travel debugger: steps through a recorded history, interactively or from a script."""
