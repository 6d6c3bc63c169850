"""Validation of settings shared by several producers. Every check raises ConfigError."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from workflow.errors import ConfigError

MAX_TOTAL_PARTICLES = 10**10  # per species


def at_least(settings: Any, lows: Mapping[str, int]) -> None:
    """Check that each named setting is at least its lower bound."""
    for name, low in lows.items():
        if getattr(settings, name) < low:
            raise ConfigError(f"{name} must be at least {low}, got {getattr(settings, name)}.")


def positive(settings: Any, *names: str) -> None:
    """Check that each named setting is positive and finite."""
    for name in names:
        if not 0 < getattr(settings, name) < math.inf:
            raise ConfigError(f"{name} must be positive and finite, got {getattr(settings, name)}.")


def not_negative(settings: Any, *names: str) -> None:
    """Check that each named setting is non-negative and finite."""
    for name in names:
        if not 0 <= getattr(settings, name) < math.inf:
            raise ConfigError(
                f"{name} must be non-negative and finite, got {getattr(settings, name)}."
            )


def window(settings: Any) -> None:
    """Check that last_step is not before first_step."""
    if settings.last_step < settings.first_step:
        raise ConfigError(
            f"last_step must be at least first_step ({settings.first_step}), got "
            f"{settings.last_step}."
        )


def particle_total(settings: Any) -> None:
    """Check that grid and particles_per_cell together stay within the particle limit."""
    if math.prod(settings.grid) * settings.particles_per_cell > MAX_TOTAL_PARTICLES:
        raise ConfigError(
            f"grid and particles_per_cell must give at most {MAX_TOTAL_PARTICLES:,} particles per "
            "species. Use a smaller grid or fewer particles."
        )
