"""Damages every kind of file in the data directories of real nodes: `make verify NAME=damage`.

`cases.py` turns a seed into damage, `template.py` builds the directories, `nodes.py` starts nodes cheaply, and
`trial.py` runs one case and contains the checks.
"""
