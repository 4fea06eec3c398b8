"""One month of a team's life, on one cluster: see `__main__.py`."""
