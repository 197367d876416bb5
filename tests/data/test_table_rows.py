"""Tables are read with their cells as they were written."""

import pytest

from p2pnet.data.arrays import read_samples
from p2pnet.data.table_rows import Table


def test_a_forms_question_with_commas_is_one_column(tmp_path):
    path = tmp_path / "form.csv"
    path.write_text("E-mail;What, in short, is it?;Reply\nann@example.org;A cat;Yes\n")
    assert Table(path).columns == ["E-mail", "What, in short, is it?", "Reply"]


@pytest.mark.parametrize(
    ("header", "first"),
    [
        ("price, in euro;label", "price, in euro"),
        ("sep=;\nprice,net,euro;label", "price,net,euro"),
        ('price;"\nlabel"', "price"),
        ("Prices of May\n\n# price;label", "price"),
        ("p" * 200_000 + ";label", "p" * 200_000),
    ],
    ids=["comma in a name", "declared separator", "two lines", "title", "long"],
)
def test_texts_and_numbers_have_the_same_header(tmp_path, header, first):
    path = tmp_path / "prices.csv"
    path.write_text(f"{header}\n1;a\n2;b\n")
    rows = [row.cells for row in Table(path).rows()]
    assert rows == [{first: "1", "label": "a"}, {first: "2", "label": "b"}]
    x, y, names = read_samples(path)
    assert (x.tolist(), y.tolist()) == ([[1], [2]], [0, 1])
    assert (names.columns, names.classes) == ((first,), ("a", "b"))
