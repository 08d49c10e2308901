"""The EDN reader returns hashable values and reports errors with line numbers."""

import string

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.verify.edn import BadEdn, Map, read_forms


def test_each_edn_value_type_is_parsed() -> None:
    text = r'''nil true -3 4N 2.5 1e3 :a/b sym "a\"b\n\u0041" \a \newline #{1 2} (1 [2]) {:k nil, "s" 1} #inst "2020"'''
    values = [form.value for form in read_forms(text)]
    assert values == [
        *(None, True, -3, 4, 2.5, 1000.0, "a/b", "sym", 'a"b\nA', "a", "\n"),
        *(frozenset({1, 2}), (1, (2,)), (("k", None), ("s", 1)), "2020"),
    ]
    assert isinstance(values[-2], Map)
    assert values[-2].get("s") == 1


def test_comments_and_discarded_forms_are_left_out() -> None:
    text = "; a comment with { in it\n1 #_ 2 #_ #_ (3) [4] [5 #_ 6] #_ {:a 7}"
    assert [form.value for form in read_forms(text)] == [1, (5,)]


def test_forms_know_their_lines() -> None:
    text = "1\n\n{:a\n 2}\n[3\n 4]"
    assert [form.line for form in read_forms(text)] == [1, 3, 5]
    assert [form.line for form in read_forms(text, spliced=True)] == [1, 3, 5, 6]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1\n[2", "line 2: \\[ has no closing \\]"),
        ("(1]", "line 1: \\( has no closing \\)"),
        ("1 }", "line 1: unmatched }"),
        ('"abc', "line 1: cannot read"),
        ("{:a}", "line 1: a map has a key without a value"),
        ("[" * 200, "nested more than 100 deep"),
    ],
)
def test_invalid_edn_is_refused_with_its_line_number(text: str, message: str) -> None:
    with pytest.raises(BadEdn, match=message):
        list(read_forms(text))


_PIECES = st.text(alphabet='[]{}()#_^\\";: a1\n', max_size=40)


@given(st.text(alphabet=string.printable + "é\x00\ufeff", max_size=60) | _PIECES)
def test_any_text_is_read_or_refused_by_line(text: str) -> None:
    refused = ""
    try:
        list(read_forms(text))
    except BadEdn as error:
        refused = str(error)
    assert not refused or refused.startswith("line ")
