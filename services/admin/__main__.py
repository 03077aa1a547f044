"""`python -m services.admin`: see command.py."""

from services.shared.installed import missing_packages_explained, quick_imports

if __name__ == "__main__":
    with missing_packages_explained():
        with quick_imports():
            from services.admin.command import main

        main()
