"""Commands from the user's documents, so that a recipe that stops working fails a test."""

import re

from .paths import SOURCE

DEPLOY = "deploy/README.md"


def examples(heading, page=DEPLOY):
    """Returns the `sh` blocks between a heading and the next one."""
    text = (SOURCE / page).read_text()
    section = re.search(rf"^##+ {re.escape(heading)}\n(.*?)(?=^##|\Z)", text, re.M | re.S)[1]
    return re.findall(r"^```sh\n(.*?)^```", section, re.M | re.S)
