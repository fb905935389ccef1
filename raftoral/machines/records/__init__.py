"""The stored records of runs and their indexes, which the handlers of all features share."""
