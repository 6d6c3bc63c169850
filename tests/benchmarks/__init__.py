"""Every benchmark that is short enough still runs."""
