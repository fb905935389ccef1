"""Error recovery: guesses the cause of an error, applies the guess, and suggests it only if the source improves.

`syntax` handles syntax errors, and `meaning` handles the checker's diagnostics. Valid source triggers neither.
"""
