"""Long tests with random kills, and the measurement of latency. Each can run with a planted bug."""
