"""The parts of compose_test.py."""
