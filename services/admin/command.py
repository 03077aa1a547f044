"""`python -m services.admin`: commands for audits, access keys, provider tests, imports and exports."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import click
import msgspec
import uvloop

from services.orders.payments.declines import DECLINED_CARDS
from services.shared.command_line import (
    Command,
    endpoints_option,
    parse_networks,
    users_endpoints_option,
)
from services.shared.options import CallerPath, drop_output, print_result
from services.shared.private_files import ADMIN
from services.shared.serving.serve import CannotServe
from services.shared.store.owners import Service


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def main() -> None:
    """Administrative commands for shop operators."""


main.command_class = Command


@main.command()
@endpoints_option("audit", offline_flag="list_checks")
@users_endpoints_option("audit")
@click.option(
    "--provider",
    "providers",
    multiple=True,
    help="Also check the books of this payment provider: its name, or module:function. May be repeated.",
)
@click.option(
    "--declined-cards", type=click.IntRange(0), default=DECLINED_CARDS, show_default=True,
    help="The order service's limit on declined cards, or 0 for no limit. If the service runs more than three "
    "processes, multiply the limit by the number of processes.",
)  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print the result as one JSON object.")
@click.option("--list-checks", is_flag=True, is_eager=True, help="List the checks without running them.")
def audit(
    endpoints: str,
    users_endpoints: str,
    providers: tuple[str, ...],
    declined_cards: int,
    as_json: bool,
    list_checks: bool,
) -> None:
    """Check all orders, payments, stock and accounts.

    The auditor checks that all records of both services are consistent. The shop can stay open, because the auditor
    reads a snapshot of each store.

    Exit codes: 0 no violations; 1 violations, which are printed; 2 the audit failed.
    """
    from services.admin.audit.command import EXIT_ERROR, print_checks, run_audit
    from services.orders.providers.loading import load_providers

    try:
        if list_checks:
            print_checks()
            return
        factories = load_providers(providers)
        sys.exit(
            uvloop.run(run_audit(endpoints, users_endpoints, factories, as_json=as_json, declined_cards=declined_cards))
        )
    except (CannotServe, OSError) as error:  # exit code 1 is reserved for violations
        drop_output()
        click.ClickException(str(error)).show()
        sys.exit(EXIT_ERROR)


@main.command("reconcile-credit")
@endpoints_option("audit")
@users_endpoints_option("users")
@click.option("--apply", is_flag=True, help="Apply the changes and unlock store credit. By default, only print them.")
def reconcile_credit(endpoints: str, users_endpoints: str, apply: bool) -> None:
    """Reconcile store credit with the orders after a restore.

    It reads the orders with the auditor's access key (--endpoints), and writes the credit with the user service's key
    (--users-endpoints). The shop can stay open, and the command is safe to repeat.
    """
    from services.admin.reconcile_credit import run_reconciliation

    uvloop.run(run_reconciliation(endpoints, users_endpoints, apply=apply))


@main.command("show-lost-period")
@endpoints_option("orders")
@click.argument("directory", type=CallerPath(exists=True, file_okay=False, path_type=Path))
def show_lost_period(endpoints: str, directory: Path) -> None:
    """Show staff what a restore has lost.

    \b
      kvstore restore backups --data-dir later
      python -m services show-lost-period later

    DIRECTORY holds a later state of the order service's store, restored without --name. Its orders and documents
    appear in the review at /staff/restore, and nothing is replayed. The shop can stay open, and the command is safe to
    repeat. Delete DIRECTORY afterwards, because it contains personal data.
    """
    from services.admin.lost_period import run_copy

    uvloop.run(run_copy(endpoints, directory))


@main.command("check-overlay")
@click.argument("folder", type=CallerPath(exists=True, file_okay=False, path_type=Path))
def check_overlay(folder: Path) -> None:
    """Check your own templates and translations for errors."""
    from services.admin.check_overlay import validate_overlay

    validate_overlay(folder)
    click.echo("No errors found.")


@main.command("check-provider")
@click.argument("provider")
@click.option("--pay", is_flag=True, help="For stripe, run the tests that make payments. Requires a test key.")
@click.option("--card", default="", help="The token of a test card that succeeds, if the provider takes tokens.")
@click.option("--declined-card", default="", help="The token of a test card that is declined.")
@click.option(
    "--amount",
    type=click.IntRange(4),
    default=1000,
    show_default=True,
    help="The amount of each payment, in minor units.",
)
@click.option("--currency", default="EUR", show_default=True, help="The currency of the payments.")
def check_provider(provider: str, card: str, declined_card: str, **options: Any) -> None:
    """Test the adapter of a payment provider.

    PROVIDER is a name, or module:function. The tests make about 15 payments, so use a test account. If a payment
    needs customer action, the command prints a URL at which you complete it.

    For stripe, the default is instead to check the key and the webhook. That moves no money, so a live key is safe.

    Exit codes: 0 the adapter passes the tests; 1 it fails.
    """
    from services.admin.check_provider import run_checks
    from services.orders.providers.loading import load_providers

    options |= {"token": card, "declined_token": declined_card}
    sys.exit(0 if uvloop.run(run_checks(load_providers([provider])[0], **options)) else 1)


@main.command()
@endpoints_option(ADMIN)
@click.argument("programs", nargs=-1, metavar="[PROGRAM]…")
@click.option(
    "--secrets", "directory", type=CallerPath(file_okay=False, path_type=Path), metavar="DIRECTORY",
    help="Authenticate with secrets instead of certificates. Each secret is a private file in this directory, named "
    "after its program and created if missing. Refer to it with kvstore://host:port?secret_file=FILE",
)  # fmt: skip
@click.option("--drop-old", is_flag=True, help="Revoke permissions that only older versions needed.")
@click.option(
    "--service", type=click.Choice(["users", "orders"]),
    help="Create only the keys for this service's cluster, if each service has its own.",
)  # fmt: skip
def access(
    endpoints: str, programs: tuple[str, ...], service: str | None, directory: Path | None, drop_old: bool
) -> None:
    """Create an access key for each program.

    \b
      python -m services access                    users, orders, worker, pages, audit, backup
      python -m services access redis              only this program's key
      python -m services access --service users    on the user service's own cluster

    Requires a URL with an admin key. Run it before each upgrade to grant the permissions that the new version needs.
    After the upgrade, run it with --drop-old.
    """
    from services.admin.access_keys import provision_access_keys
    from services.admin.permissions import PERMISSIONS, PROGRAMS_BY_SERVICE

    unknown = sorted(set(programs) - set(PERMISSIONS))
    if unknown:
        raise click.UsageError(f"unknown program {unknown[0]}; choose from {', '.join(PERMISSIONS)}")
    if service is not None:
        programs = tuple(dict.fromkeys((*PROGRAMS_BY_SERVICE[Service(service)], *programs)))
    for line in uvloop.run(provision_access_keys(endpoints, programs, directory, drop_old=drop_old)):
        print_result(line)


@main.command("import")
@endpoints_option("orders")
@click.argument("file", type=CallerPath(exists=True, dir_okay=False, path_type=Path))
@click.option("--dry-run", "is_dry_run", is_flag=True, help="Only report what would happen.")
@click.option(
    "--currency", default="", show_default="the shop's shipping or product currency",
    help="The currency of the prices, unless the file specifies one. A new shop has no default.",
)  # fmt: skip
@click.option("--encoding", default="", help="The encoding of a CSV file that is not Unicode, such as cp1252.")
@click.option("--sheet", default="", help="The sheet to read, if a workbook has several with products.")
@click.option(
    "--decimal-mark", multiple=True, metavar="[COLUMN=]point|comma",
    help="How to read a number such as 1.299, where the file does not show it. May be repeated.",
)  # fmt: skip
@click.option(
    "--date-order", type=click.Choice(["day-first", "month-first"]),
    help="How to read a date such as 01/02/2027, where the file does not show it.",
)  # fmt: skip
@click.option(
    "--weight-unit", type=click.Choice(["g", "kg", "lb", "oz"]), help="The unit of weights, where the file has none."
)
@click.option(
    "--images", type=CallerPath(exists=True, file_okay=False, path_type=Path), metavar="FOLDER",
    help="Look for each image in this directory first, by file name.",
)  # fmt: skip
@click.option(
    "--image-network", "image_networks", multiple=True, callback=parse_networks,
    help="Allow image downloads from this private address or network, such as 10.1.0.0/16. May be repeated.",
)  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print each message as a line of JSON, followed by the totals.")
def import_products(endpoints: str, file: Path, **options: Any) -> None:
    """Import products from an .xlsx or CSV file, such as an export of Shopify, WooCommerce or this shop.

    The shop can stay open. Repeating an import creates no duplicates, and preserves stock that orders have changed.
    Each rejected row is printed with its reason, and the other rows are imported. If the file can be read in more than
    one way, nothing is imported, and the error names the options to choose from.

    Exit codes: 0 all rows are imported; 1 rows were rejected, or the import failed or was interrupted.
    """
    from services.admin.import_export import run_import
    from services.shared.spreadsheets.questions import Answers

    options["decimal_mark"] = ",".join(options["decimal_mark"])
    try:
        answers = msgspec.convert({name: options.pop(name) or "" for name in Answers.__struct_fields__}, Answers)
    except msgspec.ValidationError as error:
        option = str(error).rpartition("$.")[2].rstrip("`").replace("_", "-")
        raise click.UsageError(f"the value of --{option} is invalid: see --help") from None
    sys.exit(1 if uvloop.run(run_import(endpoints, file, answers=answers, **options)).rows_refused else 0)


@main.command("export")
@endpoints_option("orders")
@click.argument("file", type=CallerPath(dir_okay=False, path_type=Path))
@click.option(
    "--images", type=CallerPath(file_okay=False, path_type=Path), metavar="FOLDER",
    help="Also export the images to this directory, for importing into another shop.",
)  # fmt: skip
def export_products(endpoints: str, file: Path, images: Path | None) -> None:
    """Export all products in a file that `import` can read: a workbook if FILE ends in .xlsx, and otherwise CSV."""
    from services.admin.import_export import run_export

    uvloop.run(run_export(endpoints, file, images))


@main.command("export-tables")
@endpoints_option("orders")
@users_endpoints_option("users")
@click.argument("directory", type=CallerPath(path_type=Path))
@click.option("--personal-data", is_flag=True, help="Include names, email addresses, postal addresses and free text.")
@click.option("--password-hashes", is_flag=True, help="Include the customers' password hashes.")
def export_tables(
    endpoints: str, users_endpoints: str, directory: Path, personal_data: bool, password_hashes: bool
) -> None:
    """Export the shop's data as tables for DuckDB and PostgreSQL.

    DIRECTORY must not exist, and appears only when the export is complete. The shop can stay open. The command needs
    the access key and the master key of each service, and is recorded in both audit logs. See `kvstore docs shop/sql`
    for where to run it and how to load the files.
    """
    from services.admin.sql_export.command import run_export
    from services.admin.sql_export.tables import Sensitive

    requests = {Sensitive.PERSONAL_DATA: personal_data, Sensitive.PASSWORD_HASHES: password_hashes}
    included = {kind for kind, is_requested in requests.items() if is_requested}
    uvloop.run(run_export(endpoints, users_endpoints, directory, included))
