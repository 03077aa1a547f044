"""django-oscar, the peer in `python -m bench visit`. `peer.py` runs and measures the Django project in `site/`."""
