"""`make verify`: runs every campaign and outside suite, and writes the results into docs/verified.md.

`lines.py` has the table of all lines. `code.py` says which code a line tests, `page.py` reads and writes the page,
`runner.py` runs a line, and `keeper.py` makes sure that none of its processes stays.
"""

# The exit code of a command that could not try what it should. Automake and Meson use it for a skipped test.
NOT_RUN = 77
