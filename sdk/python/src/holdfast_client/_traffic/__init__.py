"""The traffic reports of the middleware: counts of requests, and how they reach the store."""
