"""Tables are read with their cells as they were written."""

import pytest

from p2pnet.data.arrays import read_samples
from p2pnet.data.table_rows import Table
from p2pnet.errors import UsageError
from p2pnet.language.data.rows import read_rows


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


def test_spaces_may_follow_a_closing_quote_but_nothing_else(tmp_path):
    (path := tmp_path / "a.csv").write_text('a,y\n"1" ,2\n3,"4" \n')
    x, y, _ = read_samples(path)
    assert (x.tolist(), y.tolist()) == ([[1], [3]], [2, 4])
    path.write_text('a,b\n"say ""hi"" , then\n""bye"" ",x\n')
    assert [row.cells["a"] for row in Table(path).rows()] == ['say "hi" , then\n"bye" ']
    for row in ('"Hi" she said,x', '"Hi,x\nBye,y'):
        path.write_text(f"a,b\n{row}\n")
        with pytest.raises(UsageError, match="line 2, is not CSV"):
            list(Table(path).rows())


@pytest.mark.parametrize("title", ["", "Tickets\n\n", "Exported:,May\n\n", "Tickets, 2026\n,\n"])
@pytest.mark.parametrize("blank", ["", "\n", ",\n\n"])
def test_blank_lines_do_not_move_the_header(tmp_path, title, blank):
    (path := tmp_path / "a.csv").write_text(f"{title}message,team\n{blank}Late,post\nWet,post\n")
    assert [row.cells["message"] for row in Table(path).rows()] == ["Late", "Wet"]


def test_a_repeated_name_matters_only_if_it_is_used(tmp_path):
    (path := tmp_path / "a.csv").write_text("question,Remark,answer,Remark\nWho?,a,Ann,b\n")
    (row,) = Table(path).rows(["question", "answer"])
    assert row.cells == {"question": "Who?", "Remark": "a", "answer": "Ann", "Remark.1": "b"}
    with pytest.raises(UsageError, match="two columns named 'remark'"):
        list(Table(path).rows(["remark"]))
    with path.open("rb") as raw:
        assert len(list(read_rows(path, raw, "a.csv"))) == 1
    path.write_text("question,answer,Answer\nWho?,Ann,Bob\n")
    with path.open("rb") as raw, pytest.raises(UsageError, match="two columns named 'answer'"):
        list(read_rows(path, raw, "a.csv"))
