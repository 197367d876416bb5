"""Tables are read with their cells as they were written."""

from p2pnet.data.table_rows import Table


def test_a_forms_question_with_commas_is_one_column(tmp_path):
    path = tmp_path / "form.csv"
    path.write_text("E-mail;What, in short, is it?;Reply\nann@example.org;A cat;Yes\n")
    assert Table(path).columns == ["E-mail", "What, in short, is it?", "Reply"]
