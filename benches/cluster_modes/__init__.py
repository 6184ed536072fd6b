"""The modes of benches/cluster.py, and the code that they share."""
