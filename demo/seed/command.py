"""`python -m demo seed`: loads the test data and prints usage hints."""

from __future__ import annotations

import time

import msgspec
from msgspec import Struct
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

import kvstore
from demo.seed.load import (
    can_sign_in,
    load_images,
    load_manufacturers,
    load_prices,
    load_products,
    load_texts,
    load_users,
)
from demo.seed.people import generate_user
from services.shared.local_shop import ORDERS_URL, USERS_URL


class Summary(Struct, frozen=True):
    """The `--json` output.

    `email` and `password` are the first customer's credentials. They are null if no users were requested, or if the
    account already existed with a different password.
    """

    seed: int
    products_created: int
    products_existing: int
    users_created: int
    users_existing: int
    duration_s: float
    email: str | None
    password: str | None


async def run_seed(
    endpoints: str, users_endpoints: str, products: int, users: int, seed: int, password: str, as_json: bool
) -> None:
    started_at = time.perf_counter()
    console = Console(stderr=True)
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    async with kvstore.connect(endpoints) as store, kvstore.connect(users_endpoints) as users_store:
        with Progress(*columns, console=console, transient=True, disable=as_json or not console.is_terminal) as bar:
            totals = {"products": products, "pictures": products, "users": users}
            tasks = [bar.add_task(name, total=total) for name, total in totals.items()]
            product_counts = await load_products(store, seed, products, lambda count: bar.advance(tasks[0], count))
            if products:
                await load_prices(store)
                await load_texts(store)
                await load_manufacturers(store)
            await load_images(store, seed, products, lambda count: bar.advance(tasks[1], count))
            user_counts = await load_users(
                users_store, seed, users, password, lambda count: bar.advance(tasks[2], count)
            )
        email = generate_user(seed, 1, password).account.email if users else None
        if email is not None and not await can_sign_in(users_store, email, password):
            email = None
    summary = Summary(
        seed,
        product_counts.created,
        product_counts.existing,
        user_counts.created,
        user_counts.existing,
        round(time.perf_counter() - started_at, 2),
        email,
        password if email is not None else None,
    )
    if as_json:
        print(msgspec.json.encode(summary).decode(), flush=True)
    else:
        _print_summary(summary, users)


def _print_summary(summary: Summary, users: int) -> None:
    console = Console(highlight=False, soft_wrap=True)
    console.print(
        f"[green]✓[/] [bold]{summary.products_created}[/] new products ({summary.products_existing} existed), "
        f"[bold]{summary.users_created}[/] new users ({summary.users_existing} existed), in {summary.duration_s:.1f} s"
    )
    if summary.email is not None:
        console.print("  These users all share one password, so use them only for testing. To sign in:")
        body = msgspec.json.encode({"email": summary.email, "password": summary.password}).decode()
        command = f"curl -s {USERS_URL}/v1/sessions -H 'Content-Type: application/json' -d '{body}'"
        console.print(f"    {command}", markup=False)
    elif users:
        console.print("  Existing accounts keep their own passwords.")
    console.print(f"  To find products: curl -s '{ORDERS_URL}/v1/products?q=tea&in_stock=true'", markup=False)
