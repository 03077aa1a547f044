"""`python -m demo`: see command.py."""

from services.shared.installed import missing_packages_explained, quick_imports

if __name__ == "__main__":
    with missing_packages_explained():
        with quick_imports():
            from demo.command import main

        main(prog_name="python -m demo")
