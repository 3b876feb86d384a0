"""Sagas without I/O: the journal in the checkpoint, and one attempt over it."""
