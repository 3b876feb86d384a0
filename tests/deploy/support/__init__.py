"""What the tests of deployment share."""

from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]
