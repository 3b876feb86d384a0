"""The clock of leases. It counts suspend: a machine that slept must not execute a grant that expired meanwhile."""

import sys
import time

if sys.platform == "linux":

    def now() -> float:
        return time.clock_gettime(time.CLOCK_BOOTTIME)

elif sys.platform == "darwin":

    def now() -> float:
        # Here this clock counts suspend, and the one behind `time.monotonic` does not.
        return time.clock_gettime(time.CLOCK_MONOTONIC)

else:
    now = time.monotonic
