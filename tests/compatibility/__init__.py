"""The data directory and backup of each release, which this version must open, and the last release's schemas."""
