"""Python and `.rwf` workflows behind one interface, `base.Code`."""
