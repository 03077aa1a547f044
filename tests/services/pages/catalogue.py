"""Update the translation catalogues: `python -m tests.services.pages.catalogue [NEW_LANGUAGE]`.

Adds new messages untranslated, removes unused ones, and sorts each into the catalogue for its audience. Messages go
into the customer catalogue unless this module lists them as staff-only.
"""

from __future__ import annotations

import re
import sys
from functools import cache
from pathlib import Path

from babel.messages import Catalog, pofile
from babel.messages.extract import extract_from_dir

from bench.rig.environment import ROOT
from demo.sandbox.adapter import CARD, PAGE, QR_CODE
from services.contracts.catalogue.imports import REASONS
from services.contracts.catalogue.obstacles import OBSTACLES
from services.orders.emails.seller import _ATTACHED_TEXTS
from services.pages.presentation import wording
from services.shared.incidents.kinds import INCIDENT_ADVICE
from services.shared.translations import CATALOGUES

STAFF, DEMO = CATALOGUES / "staff", ROOT / "demo/page/locale"
TEMPLATE = CATALOGUES / "customers.pot"
_JINJA = ("**.html", "**.txt")
_STAFF_FILES = re.compile(r"staff/|owner-summary|^test\.txt|second.factor|wrong-codes")
# Rejection and field error codes that only occur in the back office.
_STAFF_CODES = """
    sku_taken handle_taken no_variants product_too_large category_taken category_not_empty too_many_categories
    refund_amount_required workbook_too_large empty_file import_started nothing_selected export_changed
    invalid_file import_running invalid_picture refund_unclear own_account email_not_confirmed last_admin admin_account
    too_many_reissues documents_waiting limit_below_uses stock_too_large restore_changed order_held not_paid
    no_delivery_address too_many_notes amount_not_due no_enrolment invalid_name invalid_percent invalid_countries
    rate_twice taxed_export period_too_long needs_home_tax percent_or_amount ends_too_early invalid_code code_taken
    needs_tax_id duplicate too_many_variants stock_of_variants count_and_delta other_digits too_many_api_keys no_scope
    refund_outstanding no_such_product too_many_featured days_reversed pickup_abroad needs_responsible_person
    invalid_net_quantity too_many_damaged cancels_whole_order series_not_ahead invalid_release
    invalid_moment start_needs_release file_too_large upload_too_large too_many_parts upload_too_slow
    other_currency invalid_vat_id rate_gone stock_changed removal_unconfirmed sku_in_stock
"""
_STAFF_TABLES = "ROLES SERVICES WORK_LISTS ATTENTION OWNER_EMAILS ALERTS STORE_ALARMS OUTAGE_ADVICE JOB_KINDS SCOPES"
_STAFF_WORDING = {
    *(text for table in _STAFF_TABLES.split() for text in getattr(wording, table).values()),
    *((wording.REFUSALS | wording._FIELD_ERRORS)[code] for code in _STAFF_CODES.split()),
    *(text for event, text in wording.ORDER_EVENTS.items() if event in wording.STAFF_ONLY_EVENTS),
    *(advice for _, advice in wording.LEGAL_TEXTS.values()),
    wording.OTHER_STORE_ALARM,
}
# Owners may have copied these email templates of the previous release, 4.0.0. Emptied at each release.
_PREVIOUS_MESSAGES: dict[str, str] = {}  # each message, with the file name of its template


def _extract_messages(directory: str) -> list[tuple[str, str]]:
    extractors = [("**.py", "python"), *((pattern, "jinja2.ext:babel_extract") for pattern in _JINJA)]
    options = {pattern: {"silent": "false"} for pattern in _JINJA}
    extracted = extract_from_dir(ROOT / directory, extractors, options, {"_": None, "N_": None})
    return [(str(message), file) for file, _, message, _, _ in extracted]


@cache
def messages() -> dict[Path, dict[str, str]]:
    """Return the messages for each catalogue directory, each mapped to a file that uses it."""
    extracted = _extract_messages("services/pages") + _extract_messages("services/shared/emails/templates")
    extracted += [(f"{name}.txt", "the attachments of an email") for name in _ATTACHED_TEXTS]
    extracted += _PREVIOUS_MESSAGES.items()
    customer_messages = {
        text: file
        for text, file in extracted
        if not (_STAFF_FILES.search(file) or (file == "presentation/wording.py" and text in _STAFF_WORDING))
    }
    extracted += [(text, "contracts/catalogue") for text in (*REASONS.values(), *OBSTACLES.values())]
    extracted += [(text, "shared/incidents/kinds.py") for text in INCIDENT_ADVICE.values()]
    return {
        CATALOGUES: customer_messages,
        STAFF: {text: file for text, file in extracted if text not in customer_messages},
        DEMO: dict(_extract_messages("demo/page")) | {method.title: "adapter.py" for method in (CARD, PAGE, QR_CODE)},
    }


def catalogue_paths() -> list[Path]:
    """Return the paths of all catalogues, including the template for new languages."""
    return [TEMPLATE, *(path for directory in (CATALOGUES, STAFF, DEMO) for path in sorted(directory.glob("*.po")))]


def read_translations(path: Path) -> dict[str, str]:
    if not path.exists():
        return {}
    with path.open("rb") as file:
        return {str(entry.id): str(entry.string) for entry in pofile.read_po(file) if entry.id}


def find_problems(path: Path) -> list[str]:
    translations = read_translations(path)
    expected = messages()[path.parent]
    name = path.relative_to(ROOT)
    complete = {message for message, text in translations.items() if text or path == TEMPLATE}
    return [
        *(
            f"{name} is missing “{message}”, used in {file}"
            for message, file in expected.items()
            if message not in complete
        ),
        *(f"{name} has an obsolete entry “{message}”" for message in translations if message not in expected),
    ]


def write_catalogue(path: Path, translations: dict[str, str]) -> None:
    """Write a catalogue containing the messages that belong in its directory."""
    catalogue = Catalog()
    for message, used_in in messages()[path.parent].items():
        catalogue.add(message, translations.get(message, ""), auto_comments=[used_in] if path == TEMPLATE else [])
    with path.open("wb") as file:
        file.write(b"# Write each translation as the msgstr below its text. Keep placeholders such as %(number)s.\n")
        file.write(b'msgid ""\nmsgstr "Content-Type: text/plain; charset=utf-8\\n"\n\n')
        pofile.write_po(file, catalogue, width=120, omit_header=True)


if __name__ == "__main__":
    existing = {
        path: read_translations(CATALOGUES / path.name) | read_translations(STAFF / path.name) | read_translations(path)
        for path in (*catalogue_paths(), *(CATALOGUES / f"{language}.po" for language in sys.argv[1:]))
    }
    for catalogue_path, entries in existing.items():
        write_catalogue(catalogue_path, entries)
        sys.stdout.writelines(f"{problem}\n" for problem in find_problems(catalogue_path))
