"""A number is shown as a spreadsheet shows it."""

import pytest

from p2pnet.data.workbooks.grid import number_entry
from p2pnet.data.workbooks.number_formats import BUILT_IN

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
        (EVENING, "[$-F800]dddd, mmm d, yyyy", "Wednesday, Mar 4, 2026"),
        (EVENING, BUILT_IN[14], "2026-03-04"),
        (1.5, "[h]:mm", "36:00"),
        (61.5 / 86400, "mm:ss.0", "01:01.5"),
        (10**12, "yyyy-mm-dd", "1000000000000"),
    ],
)
def test_a_number_is_shown_in_its_format(value, code, text):
    assert number_entry(value, code).text == text


def test_dates_may_count_from_1904():
    assert number_entry(46085 - 1462, "d mmm yyyy", is_1904=True)[:2] == (
        "4 Mar 2026",
        "2026-03-04T00:00:00",
    )
