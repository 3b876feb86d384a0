"""The logic of both clients, without I/O: it reaches the network, timers and tasks through a `Runtime`."""
