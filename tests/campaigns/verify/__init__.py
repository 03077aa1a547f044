"""`make verify`: runs campaigns with fresh seeds, and appends each result to an untracked history.

`campaigns.py` lists the campaigns and their groups. `runner.py` runs them, and `reaper.py` cleans up their processes.
`history.py` stores the results, and `page.py` turns them into docs/verified.md for a release.
"""

# The exit code of a command that could not test anything. Automake and Meson use it for a skipped test.
NOT_RUN = 77
