"""The debugger on a real terminal; the only package that imports prompt-toolkit."""
