"""The cluster, the load and the scenarios of kubernetes_test.py."""
