"""`make verify`: runs campaigns with fresh seeds, and appends each result to an untracked history."""

# The exit code of a command that could not test anything. Automake and Meson use it for a skipped test.
NOT_RUN = 77
