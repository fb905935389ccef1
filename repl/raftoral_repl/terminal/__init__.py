"""The debugger's interactive terminals. This is the only package that imports prompt-toolkit."""
