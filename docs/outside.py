"""An mdBook preprocessor that points links outside docs/ at the repository, because the book has only these pages."""

import json
import re
import sys
from typing import Any

REPOSITORY = "https://github.com/blixard/blixard/blob/main/"


def lead_outside(chapters: list[Any]) -> None:
    for chapter in (item["Chapter"] for item in chapters if "Chapter" in item):
        chapter["content"] = re.sub(r"\]\(\.\./", f"]({REPOSITORY}", chapter["content"])
        lead_outside(chapter["sub_items"])


# mdBook first checks whether an output is supported: `outside.py supports html`.
if sys.argv[1:2] != ["supports"]:
    _, book = json.load(sys.stdin)
    lead_outside(book.get("items") or book["sections"])
    json.dump(book, sys.stdout)
