from services.shared.imports import explain_missing_packages, fast_imports

if __name__ == "__main__":
    with explain_missing_packages():
        with fast_imports():
            from demo.command import main

        main(prog_name="python -m demo")
