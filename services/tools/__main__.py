"""`python -m services.tools`: see command.py."""

from services.shared.installed import missing_packages_explained

if __name__ == "__main__":
    with missing_packages_explained():
        from services.tools.command import main

        main()
