"""The measurements, tables and plot of `goals.py`."""
