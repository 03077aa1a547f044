"""`kvstore-shop NAME`, or `python -m services NAME`: the entry point of all commands, which are imported lazily."""

from __future__ import annotations

import pkgutil
from pathlib import Path
from typing import Final

from services.shared.imports import explain_missing_packages, fast_imports

with explain_missing_packages():
    import click

    from kvstore import __version__

_PACKAGE_DIR: Final = str(Path(__file__).parent)  # owners copy templates from here into their overlay
# These take the shop's directory as an option, because it may not exist yet.
_OWNER_COMMANDS: Final = {
    "start": "services.admin.own_shop.start:main",
    "restore": "services.admin.own_shop.restore:main",
    "move": "services.admin.own_shop.moving:main",
}
_OPERATOR_COMMANDS: Final = {
    "users": "services.users.command:main",
    "orders": "services.orders.command:main",
    "pages": "services.pages.command:main",
    "worker": "services.orders.command:worker",
    "create-staff": "services.users.command:create_staff",
    "rotate-keys": "services.users.command:rotate_keys",
    "access": "services.admin.command:access",
    "audit": "services.admin.command:audit",
    "check-overlay": "services.admin.command:check_overlay",
    "check-provider": "services.admin.command:check_provider",
    "reconcile-credit": "services.admin.command:reconcile_credit",
    "show-lost-period": "services.admin.command:show_lost_period",
    "import": "services.admin.command:import_products",
    "export": "services.admin.command:export_products",
    "export-tables": "services.admin.command:export_tables",
}
_COMMANDS: Final = _OWNER_COMMANDS | _OPERATOR_COMMANDS


def _added_commands() -> dict[str, str]:
    """Return the commands that the installed distribution adds from outside this package."""
    from importlib.metadata import entry_points  # slow to import and rarely needed

    return {entry.name: entry.value for entry in entry_points(group="services.commands")}


class _LazyGroup(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*_added_commands(), *_COMMANDS]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if (name := _COMMANDS.get(cmd_name) or _added_commands().get(cmd_name)) is None:
            return None
        with fast_imports():
            command: click.Command = pkgutil.resolve_name(name)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Apply `--shop` before the command is imported, because some libraries read the environment on import."""
        if (shop_dir := ctx.params["shop_dir"]) is not None:
            if args[0] in _OWNER_COMMANDS:
                args = [args[0], f"--directory={shop_dir}", *args[1:]]
            elif args[0] in _OPERATOR_COMMANDS:
                _enter_shop(ctx, shop_dir)
            elif args[0] in _added_commands():
                ctx.fail(f"`{args[0]}` has its own data, and cannot be used with --shop.")
        return super().resolve_command(ctx, args)


def _enter_shop(ctx: click.Context, shop_dir: Path) -> None:
    with fast_imports():
        import kvstore
        from services.admin.own_shop.layout import enter_shop
        from services.shared.options import CALLER_DIRECTORY

    ctx.meta[CALLER_DIRECTORY] = Path.cwd()
    try:
        enter_shop(shop_dir)
    except (OSError, kvstore.StartupError) as error:
        raise click.BadParameter(str(error), ctx, param_hint="'--shop'") from None


@click.group(cls=_LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, message=f"kvstore-shop %(version)s, in {_PACKAGE_DIR.replace('%', '%%')}")
@click.option(
    "--shop", "shop_dir", type=Path, metavar="DIR",
    help="Run the command with the store, settings and secrets of your own shop in this directory, such as my-shop.",
)  # fmt: skip
def main(shop_dir: Path | None) -> None:
    """The shop: a user service, an order service with its workers, the storefront, and operator commands.

    `start` runs a whole shop on this machine, as `kvstore docs shop/start` explains. To deploy the services separately,
    run any number of instances of `users`, `orders`, `worker` and `pages`.
    """


if __name__ == "__main__":
    with explain_missing_packages():
        main(prog_name="python -m services")
