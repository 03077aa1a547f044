"""The Django project, which runs in separate processes and imports nothing from kvstore or the shop."""
