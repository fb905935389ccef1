"""The demos: three node processes under load, a killed owner, and a check of every run."""
