"""Local clusters and measurements, shared by the benchmark scripts."""

import sys
from pathlib import Path

# The port allocator is shared with the test scripts.
sys.path.append(str(Path(__file__).resolve().parents[3]))
