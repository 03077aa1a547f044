"""Audit the storefront with the Nu HTML validator and Lighthouse.

Requires Java, Node.js and `npm install --prefix TOOLS vnu-jar lighthouse`. Run it on an idle machine, because
Lighthouse measures timings. Exits with status 1 if a page has invalid HTML or a score is below 95.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.services.pages import journeys
from tests.services.pages.journeys import Person
from tests.services.pages.running import RunningShop, run_shop
from tests.support.browser import NO_CHROMIUM, find_chromium

SCORE_MIN = 95
CATEGORIES = ("performance", "accessibility", "best-practices", "seo")


def validate_html(shop: RunningShop, tools: Path, directory: Path) -> bool:
    """Validate every page, print any errors, and return whether all pages are valid."""
    guest = shop.window()
    for name, (person, address) in journeys.all_pages(shop, Person(shop.window()), Person(shop.window())).items():
        (directory / f"{name}.html").write_bytes((person.page if person else guest).request.get(address).body())
    files = sorted(directory.glob("*.html"))
    jar = tools / "node_modules/vnu-jar/build/dist/vnu.jar"
    status = subprocess.run(["java", "-Xss2m", "-jar", jar, "--errors-only", *files], check=False).returncode
    print(f"Nu validator: {len(files)} pages, {'errors' if status else 'no errors'}", flush=True)
    return status == 0


def run_lighthouse(shop: RunningShop, tools: Path) -> int:
    """Audit the home page, a category and a product, print the results, and return the lowest score."""
    page = shop.window()
    scores = list[int]()
    page.goto("/")
    links = (page.locator(f"{part} a").first.get_attribute("href") for part in ("#categories", "#newest .products"))
    paths = ["/", *map(str, links)]
    for context in shop.browser.contexts:
        context.close()
    for path in paths:
        command = [str(tools / "node_modules/.bin/lighthouse"), shop.url + path, "--quiet", "--output=json"]
        command += [f"--only-categories={','.join(CATEGORIES)}", "--chrome-flags=--headless --no-sandbox"]
        report = json.loads(subprocess.check_output(command, env={**os.environ, "CHROME_PATH": str(find_chromium())}))
        page_scores = {name: round(100 * (report["categories"][name]["score"] or 0)) for name in CATEGORIES}
        failed = [
            name for name, audit in report["audits"].items() if audit["score"] is not None and audit["score"] < 0.9
        ]
        print(path, page_scores, "failed audits:", ", ".join(failed) or "none", flush=True)
        scores += page_scores.values()
    return min(scores)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.services.pages.audits", description=__doc__)
    parser.add_argument("tools", type=Path, metavar="TOOLS", help="the prefix passed to npm install")
    tools = parser.parse_args().tools
    if find_chromium() is None:
        sys.exit(NO_CHROMIUM)
    with tempfile.TemporaryDirectory() as path, run_shop(Path(path)) as shop:
        results = validate_html(shop, tools, Path(path)), run_lighthouse(shop, tools) >= SCORE_MIN
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
