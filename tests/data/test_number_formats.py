"""A cell is shown as a spreadsheet shows it, or as its plain value, but never as format codes.

The texts are those of LibreOffice 7.4, apart from padding, unless a comment says otherwise.
"""

import pytest

from p2pnet.data.workbooks.format_codes import BUILT_IN
from p2pnet.data.workbooks.grid import Entry, boolean_entry, number_entry, text_entry

EVENING = 46085 + 19 / 24


@pytest.mark.parametrize(
    ("value", "code", "text"),
    [
        (0.1 + 0.2, "General", "0.3"),
        (17.0, "General", "17"),
        (0.00001, "General", "0.00001"),
        (1e20, "General", "1E+20"),
        (110, "0000", "0110"),
        (110, "@", "110"),
        (7, '"INV-"000', "INV-007"),
        (5551234567, "[<=9999999]###-####;(###) ###-####", "(555) 123-4567"),
        (1234567, "[<=9999999]###-####;(###) ###-####", "123-4567"),
        (0.15, "0%", "15%"),
        (2.675, "0.00", "2.68"),
        (-0.001, "0.00", "0.00"),
        (1.5, "0.0#", "1.5"),
        (12.5, '"$"#,##0.00', "$12.50"),
        (-1234.5, "#,##0.00 [$€-407]", "-1,234.50 €"),
        (-1234.5, BUILT_IN[44], "$(1,234.50)"),
        (0, BUILT_IN[44], "$-"),
        (1_250_000, '0.0,,"M"', "1.3M"),
        (12345, "0.00E+00", "1.23E+04"),
        (2.75, "# ?/?", "2 3/4"),
        (5, ";;;", ""),
        (EVENING, "h:mm AM/PM", "7:00 PM"),
        (EVENING, "dd.mm.yy hh:mm:ss", "04.03.26 19:00:00"),
        (1.5, "[h]:mm", "36:00"),
        (61.5 / 86400, "mm:ss.0", "01:01.5"),
        (612345678, '0#" "##" "##" "##" "##', "06 12 34 56 78"),
        (612345678, r"000\.000\.000\-00", "006.123.456-78"),
        (612345678, r"[>=10000000]##\,##\,##\,##0;[>=100000]##\,##\,##0;##,##0", "61,23,45,678"),
        (1234.567, "[$¥-411]#,##0", "¥1,235"),
        (5, "0円", "5円"),
        (5, '0_ "kg"', "5 kg"),
        (5, '"Room "@', "5"),
        (0, "[>100]0.0;(0);0.00", "0.00"),
        (0.999, "0.0E+0", "1.0E+0"),
        (0.5, "0 ?/?", "0 1/2"),
        (0, "?/?", "0/1"),
        (898.3 / 86400, BUILT_IN[47], "14:58.3"),
        (EVENING, "[$-809]d mmmm yyyy", "4 March 2026"),
        (EVENING, "[$-1010409]d mmm yyyy", "4 Mar 2026"),
        (EVENING, "[$-407]dd.mm.yyyy", "04.03.2026"),
        (EVENING, "yyyy年m月d日", "2026年3月4日"),
        (EVENING, 'yyyy"년" m"월" d"일"', "2026년 3월 4일"),
        # As in Excel, which counts the first days differently, and has other names for General.
        (0.75, 'd "days" h:mm', "0 days 18:00"),
        (1.5, 'd "days" h:mm', "1 days 12:00"),
        (5, "G/標準", "5"),
        # These would depend on the reader's system, or be no date at all.
        (EVENING, BUILT_IN[14], "2026-03-04"),
        (EVENING, "[$-F800]dddd, mmm d, yyyy", "Wednesday, Mar 4, 2026"),
        (10**12, "yyyy-mm-dd", "1000000000000"),
    ],
)
def test_a_number_is_shown_in_its_format(value, code, text):
    entry = number_entry(value, code)
    assert (entry.text, entry.unsupported_format) == (text, "")


@pytest.mark.parametrize(
    "code",
    [
        '[$-411]ggge"年"m"月"d"日";@', r"[$-411]ge\.m\.d;@", '[$-411]m"月"d"日"(aaa)', "ggge",
        "[$-404]e/m/d;@", "d/m/bbbb", "B2dd/mm/yyyy", "[$-1070000]d/m/yyyy", "[$-30411]yy/m/d",
        "[$-2010401]d/m/yyyy", "[$-th-TH,107]d/m/yyyy", "[$-407]d. mmmm yyyy", "[$-de-DE]d. mmmm",
        "[$-40C]ddd dd/mm/yy", "[$-412]h:mm AM/PM", '上午/下午h"時"mm"分"', "TT.MM.JJJJ",
        '[DBNum1][$-804]yyyy"年"m"月"d"日"', BUILT_IN[27], BUILT_IN[34], BUILT_IN[71],
    ],
)  # fmt: skip
def test_an_unsupported_date_format_gives_the_iso_date(code):
    entries = [number_entry(value, code) for value in (46085, EVENING, 0.75 + 5 / 86400)]
    assert [entry.text for entry in entries] == ["2026-03-04", "2026-03-04 19:00", "18:00:05"]
    assert (entries[0].value, entries[0].unsupported_format) == ("2026-03-04T00:00:00", code)


@pytest.mark.parametrize(
    "code",
    [
        "0.0 kg", "0 m", "Standard", "[DBNum1][$-804]General", "[$-D00041E]0", "[NatNum1]0",
        "00.00.00", "0,.0", "00/00", "0%%", '0 "a", 0', '#,##0" "000', "#,##0 ?/?",
    ],
)  # fmt: skip
def test_an_unsupported_number_format_gives_the_plain_value(code):
    assert number_entry(-1234.5, code) == Entry("-1234.5", -1234.5, code, unsupported_format=code)


@pytest.mark.parametrize(
    ("code", "text"),
    [
        ("General", "B12"), ("0.00", "B12"), (";;", "B12"), ("0;@", "B12"), (BUILT_IN[44], "B12"),
        ('"Room "@', "Room B12"), ('@" x "@', "B12 x B12"), ('0;0;0;"***"', "***"),
        (";;;", ""), ("0;0;0;", ""), ("**;**;**;**", ""), ("[DBNum1];;;[DBNum1]", ""),
    ],
)  # fmt: skip
def test_a_text_is_shown_in_its_format(code, text):
    assert text_entry("B12", code) == text


def test_a_text_in_an_unsupported_format_is_plain_unless_that_hides_it():
    assert text_entry("B12", "Raum @") == Entry("B12", unsupported_format="Raum @")
    assert text_entry("B12", "0;0;0;xxx") == ""


def test_a_hidden_cell_has_no_value_unless_it_is_zero():
    assert number_entry(4455, ";;;") == boolean_entry(True, ";;;") == Entry("")
    assert number_entry(0, "0;-0;;@")[:2] == ("", 0)


def test_dates_may_count_from_1904():
    assert number_entry(46085 - 1462, "d mmm yyyy", is_1904=True)[:2] == (
        "4 Mar 2026",
        "2026-03-04T00:00:00",
    )
