"""django-oscar, the peer of `python -m bench visit`. `peer.py` starts and visits the Django project in `site/`."""
