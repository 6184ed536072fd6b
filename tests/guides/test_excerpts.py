"""The code in the guides is copied from the programs that the other tests run."""

import re

import pytest
from harness import ROOT


def unindented(text: str) -> str:
    return "".join(f"\n{line.strip()}" for line in text.splitlines()) + "\n"


@pytest.mark.parametrize(
    "name", ["tutorial", "reliability", "celery", "spring-boot", "order-and-fairness", "openstack", "tracing"]
)
def test_each_code_block_is_part_of_an_example_that_the_page_links_to(name: str) -> None:
    page = (ROOT / f"docs/{name}.md").read_text()
    sources = [unindented((ROOT / path).read_text()) for path in re.findall(r"\]\(\.\./(examples/[^)]+)\)", page)]
    blocks = re.findall(r"^```(\w+)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    excerpts = [code for language, code in blocks if language != "sh"]
    assert excerpts, "the page has no code"
    for excerpt in excerpts:
        assert any(unindented(excerpt) in source for source in sources), f"no linked example contains:\n{excerpt}"
