"""The two runtimes, for threads and for asyncio, and their connections."""
