"""Runs the conformance scenarios and the fault tests against servers that have the suite's routes."""
