from services.shared.imports import explain_missing_packages, fast_imports

if __name__ == "__main__":
    with explain_missing_packages():
        with fast_imports():
            from services.admin.command import main

        main()
