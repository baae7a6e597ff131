"""Code that several test files share: tiny models, data, stand-ins and pools of ranks."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
