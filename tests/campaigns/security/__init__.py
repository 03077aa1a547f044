"""The attacks in docs/operate/security.md. Each consists of ordinary tests, which `attacks.py` lists."""
