"""The reference pages agree with the code that they describe."""

import re
import unicodedata

import pytest

import postingengine
from docs.generator import python_client
from docs.generator.pages import FOLDER, GENERATORS, render_page
from postingengine import id_of_name


@pytest.mark.parametrize("name", GENERATORS)
def test_generated_reference_pages_are_up_to_date(name):
    is_current = (FOLDER / name).read_text() == render_page(name)
    assert is_current, f"docs/reference/{name} is out of date: run `make reference`"


@pytest.mark.parametrize("name", ["configuration.md", "python.md"])
def test_reference_docs_describe_every_config_key_field_and_member(name):
    rows = [line for line in (FOLDER / name).read_text().splitlines() if line.startswith("| `")]
    assert len(rows) > 50
    assert not [row for row in rows if row.endswith("|  |")]


def test_documented_name_to_id_algorithm_matches_the_python_client():
    page = (FOLDER / "ids.md").read_text()
    (program,) = re.findall(r"```python\n(.+?)```", page, re.DOTALL)
    namespace = {}
    exec(program, namespace)
    vectors = re.findall(r"^\| `(.+)` \| `([\da-f-]{36})` \|$", page, re.MULTILINE)
    assert len(vectors) == 3
    for name, expected in vectors:
        for spelling in (name, unicodedata.normalize("NFD", name)):
            assert str(namespace["compute_id"](spelling)) == str(id_of_name(spelling)) == expected


def test_internal_client_methods_exist_but_are_left_out_of_the_reference():
    headings = {block.lstrip("# ") for block in python_client.render() if block.startswith("#")}
    assert "Client.post" in headings
    for owner, methods in python_client.INTERNAL_METHODS.items():
        for method in methods:
            assert callable(getattr(getattr(postingengine, owner), method))
            assert f"{owner}.{method}" not in headings
