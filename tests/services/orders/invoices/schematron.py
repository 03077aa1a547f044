"""Validate random documents against the EN 16931 schema and Schematron rules: `make verify NAME=invoices`."""

from __future__ import annotations

import sys
from collections import Counter
from importlib.resources import files
from random import Random
from xml.etree import ElementTree

from facturx import xml_check_xsd
from saxonche import PySaxonProcessor

from services.orders.invoices.e_invoice import render_xml
from tests.services.orders.invoices.random_sales import random_sale

_RULES = files("facturx") / "xsd_and_schematron/facturx-en16931/FACTUR-X_EN16931.xslt"
_SVRL = "{http://purl.oclc.org/dsdl/svrl}"


def main(count: int, seed: int) -> int:
    """Validate the documents of `count` random sales, and return the number of findings."""
    processor = PySaxonProcessor(license=False)
    rules = processor.new_xslt30_processor().compile_stylesheet(stylesheet_file=str(_RULES))

    def validate(xml: str) -> list[str]:
        report = ElementTree.fromstring(rules.transform_to_string(xdm_node=processor.parse_xml(xml_text=xml)))
        elements = [*report.iter(f"{_SVRL}failed-assert"), *report.iter(f"{_SVRL}successful-report")]
        return [" ".join("".join(element.itertext()).split()) for element in elements]

    kinds: Counter[str] = Counter()
    finding_count = 0
    for sale_seed in range(seed, seed + count):
        for document in random_sale(Random(sale_seed))[1]:
            xml = render_xml(document)
            xml_check_xsd(xml, flavor="factur-x", level="en16931")
            if not kinds:
                assert validate(xml.decode().replace("GrandTotalAmount>", "GrandTotalAmount>1", 1)), (
                    "the Schematron rules missed a deliberately wrong total"
                )
            kinds[document.summary.kind.value] += 1
            for finding in validate(xml.decode()):
                finding_count += 1
                print(f"SEED={sale_seed}, document {document.summary.number}: {finding}")
    print(f"{finding_count} findings in {kinds.total()} documents: {dict(kinds)}")
    return finding_count


if __name__ == "__main__":
    sys.exit(bool(main(int(sys.argv[1]), int(sys.argv[2]))))
