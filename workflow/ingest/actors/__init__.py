"""The actors that read frames and turn them into samples."""
