"""The Django project. It runs in processes of its own, and imports nothing of ours."""
