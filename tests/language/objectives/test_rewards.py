"""What each reward accepts. The values are part of the protocol: peers must agree on them."""

import json
import time

import pytest

from p2pnet.errors import UsageError
from p2pnet.language.objectives.rewards import REPLY_CHARS_MAX, parse_reward, reward_text

PERSON = {
    "type": "object",
    "properties": {
        "name": {"type": "string", "pattern": "^[A-Z]", "maxLength": 5},
        "age": {"anyOf": [{"type": "integer", "minimum": 0}, {"type": "null"}]},
        "pets": {"type": "array", "items": {"$ref": "#/$defs/pet"}, "minItems": 1},
    },
    "required": ["name"],
    "additionalProperties": False,
    "$defs": {"pet": {"title": "Pet", "enum": ["cat", 1]}},
}
# The reward, a row's answer, replies that score 1, and replies that score 0.
CASES = [
    ("number", "2 * 617 = <<2*617=1234>>1234\n#### 1,234",
     ["1234", "1,234.", "$1,234.00", r"\boxed{1{,}234}", "**1234** eggs", "1.234e3", "1234 cm^2",
      "#### 1234\n\nQuestion: 5 + 5?", "#### Step 1\nIt is 1234", "So...1234",
      "The answer is 1234, since 2 * 617 = 5.", "The answer is 2 * 617 = 1234. Check 5.",
      "The answer is 5. No, the answer is 1234.", "Answer: 617 hens lay 2, so 1234",
      r"\boxed{x = \$1234 \text{ a day}} for 2 days", "<answer>1234</answer> 5",
      "<think>5</think>1234"],
     ["", "1.234", "12,34", "-1234", "1234 1235 1236", r"\boxed{1234, 5}", "A1234", "1234/0",
      r"\boxed{1234} \boxed{5}", r"\boxed{1234\pi}", r"\boxed{1234^2}", "<think>1234",
      "<think>1234</think>", "\u0661\u0662\u0663\u0664", "0" * 5000 + "1234"]),
    ("number", "-3", ["-3", "\u22123", "-$3", "$-3", "x=-3.0", "(-3)"], ["3", "5-3", "- 3"]),
    ("number", r"So $\boxed{\frac{3}{4}}$.", ["3/4", ".75", r"\dfrac{6}{8}"], ["4", "0.7500001"]),
    *(("number", bad, [], [bad, "", "0", "2"]) for bad in ("many", "(2)", "2-", "#DIV/0!")),
    ("exact", " St. Louis\n",
     ["St. Louis", " St.  Louis.\n", "The answer is St. Louis.", r"\boxed{St. Louis}"],
     ["st. louis", "St. Louis or Paris", "Not St. Louis", ""]),
    ("choice", "b",
     ["B", "b", "(B)", "**B**", "B. Paris", "The answer is B.", r"\boxed{\text{B}}",
      "A is wrong.\nAnswer: (B), because C is too", "I think B", "A good guess is B"],
     ["A", "A or B", "(A) (B) (C)", "A. x\nB. y", "Both", "The answer is B or C", "plan b", ""]),
    ("choice", "(A)", ["A", "A is right", "The answer is A because"], ["A cat", "A and B"]),
    ("choice:spam,not spam", "Not spam", ["It is NOT SPAM."], ["spam", "spam or not spam"]),
    (r"pattern:^\d+ \w+$", "", ["12 süß\n"], ["12 a b", "x\n12 a", "1 \U00011f04", "1 \ud800"]),
    ("pattern:[\U0001f600-\U0001f64f]|\u20b9", "", ["a \U0001f600", "\u20b9"], ["a"]),
    ("json", "", ["{}", "```json\n[1]\n```", '["' + "[" * 99 + '"]'],
     ["7", "[NaN]", "{} {}", "Here: {}", "[" * 33 + "]" * 33, f"[{'1' * 101}]"]),
    (f"json:{json.dumps(PERSON)}", "",
     ['{"pets": ["cat", 1.0], "age": 3.0, "name": "Al"}', '{"name": "Al", "age": null}'],
     ["{}", "[]", '{"name": "al"}', '{"name": "Albert"}', '{"name": "Al", "age": true}',
      '{"name": "Al", "age": -1}', '{"name": "Al", "x": 1}', '{"name": "Al", "pets": []}',
      '{"name": "Al", "pets": [true]}']),
    ('json:{"oneOf": [{"maximum": 5}, {"const": 5}]}', "", ["4", '"a"'], ["5", "6"]),
    ("number", "24",
     ["The answer is 24 (8 crates of 3).", "She has 24 eggs (8 crates of 3).", "It is 24, not 25.",
      "The answer is 24 eggs in 8 crates.", "She earns **$24** in 2 days.", "It is 24!", "24km/h",
      "The answer is:\n\\[\n24\n\\]\nWe used 3 steps.", r"\boxed{24^\circ}", r"\fbox{24\%}",
      "Answer: She has 8 crates.\nThat makes 24.", r"\boxed{24 \text{ m}^2}", "8 x 3 = 24", "*24*",
      "The answer is 24 because 8 crates hold 3. This answer is right.", r"\boxed{f(2) = 24}"],
     ["23 or 24", "The answer is 24 or 25", "The answer is not 24", r"\boxed{23} or \boxed{24}",
      r"The answer is \sqrt{24}", "sqrt(24)", "2^{24}", "24x", "x + 24", "10-24", "3:24", "1,24",
      r"\frac{x}{24}", r"\frac{24}{x}", r"\boxed{x \le 24}", r"\boxed{2x + y = 24}", "24 million",
      r"\boxed{x = 1, x = 24}", r"\boxed{24_8}", r"\boxed{(24, \infty)}", "24π", r"\boxed{24!}",
      "The answer is 72 (3 crates of 24)."]),
    ("number", "-0.75", [r"\boxed{- \frac{3}{4}}", r"It is $- \frac34$", r"\frac{-3}{4}"], ["3/4"]),
    ("number", "0.75", ["¾", r"7.5 \times 10^{-1}"], [r"\boxed{- \frac{3}{4}}", "3 3/4 hours"]),
    ("number", "3 1/4", [r"\boxed{3\frac{1}{4}}", "It takes 3 1/4 hours.", "3¼", "3.25"], ["1/4"]),
    ("number", "7400", [r"\boxed{7\,400}", "7 400", "$7,400/year",
                        "7.4 thousand", r"7,\!400"], ["7.400"]),
    ("choice", "B",
     ["B) 40 °C", "The answer is (B) Vitamin D.", "B. Both A and C", "I pick (B) Vitamin D",
      "b) cork", "The correct option is B: E. coli", "B\n\nA is too heavy.", "It is B, not C.",
      "The answer is (B) I and II only", "The answer is (B) A and C",
      r"So \boxed{87}. The answer is (B)."],
     ["The answer is (B) or (D).", "(B) cork or (C) lead", "The answer is not B", "(B), (C)",
      "A) Vitamin B", "(B) is wrong, and so is (C)"]),
    ("choice", "A", ["(A) Vitamin B"], ["A. x\nB. y", "(A) x (B) y"]),
    ("choice", "Vitamin D", [], ["D"]),
    ("choice:yes,no", "yes", ["Yes, there is no doubt."], ["Yes, no", "Yes, or no", "not yes"]),
    ("exact", "Lisbon",
     ["The answer is **Lisbon**.", "**Lisbon**", 'Answer: "Lisbon"', r"\boxed{\text{Lisbon}}",
      "The answer is Lisbon. It lies on the Tagus.", "**Answer: Lisbon.**"],
     ["The answer is Lisbon or Porto", "The answer is Lisbon, Porto", "Answer: Lisbon (or Porto)"]),
    ("exact", "f", ["'f'"], ["f'", "f*", "_f"]),
    ("exact", r"\left( 3, \frac{\pi}{2} \right)", [r"\boxed{(3,\dfrac{\pi}{2})}"], [r"\boxed{3}"]),
    (r"pattern:^<a>\n.*\n</a>\n$", "", ["<a>\n1\n</a>\n"], ["<a>\n1\n</a>"]),
]  # fmt: skip


@pytest.mark.parametrize(("text", "answer", "right", "wrong"), CASES, ids=range(len(CASES)))
def test_replies_are_scored(text, answer, right, wrong):
    reward = parse_reward(reward_text(text))
    scores = {reply: reward(reply, answer) for reply in right + wrong}
    assert scores == dict.fromkeys(right, 1) | dict.fromkeys(wrong, 0)


def test_only_a_plain_number_is_a_target():
    reward = parse_reward(reward_text("number"))
    plain = ["x = 5", r"\$5.00", r"5\text{ cm}^2", "5 (apples)", "5%", "2 + 3.\nThe answer is: 5"]
    assert [reward.parsed(answer) for answer in plain] == [["5"]] * len(plain)
    others = [
        "t^3 + t + 7", r"(4, \infty)", "2a - 3b + 9 = 0", "n - 6", r"x \le 8", "5x", "3i", "2,5",
        "at least 5", "5 or more", "5!", "4:30", r"0.\overline{3}", "52_8", "May 5", "2 pi",
    ]  # fmt: skip
    assert [answer for answer in others if not reward.unmet_need(answer)] == []


def test_sum_is_normalized_and_has_its_schema_inlined(tmp_path):
    (path := tmp_path / "schema.json").write_text('{\n"type": "array"}', encoding="utf-8-sig")
    text = reward_text(["0.7*number", f"0.1*json:{path}", ".2 * pattern:7"])
    path.unlink()
    assert reward_text(text) == text
    scores = [parse_reward(text)(reply, "7") for reply in ("[7]", "7", "[8]", "8")]
    assert scores == [1, 0.9, 0.1, 0]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "is not a reward"),
        ("number+exact", "repeat --reward"),
        ("0*number", "weights above 0"),
        ("number:1", "is not a reward"),
        ("number\nversion:2", "'version:2' is not a reward"),
        ("choice:yes", "2 to 100 labels"),
        ("number\n" * 9, "too long"),
        (r"pattern:(a)\1", "invalid: backreferences are not supported"),
        ("pattern:((a{20}){20}){20}", "too large"),
        ("pattern:a{99}{ 99 }", "too large"),
        ("pattern:a{1500}\npattern:b{1500}", "too large"),
        ("pattern:(?x)a{9 9 9 9}", "flag x"),
        ("json:schema.json", "not JSON"),
        ('json:{"$ref": "https://example.org/a"}', "cannot check"),
        ('json:{"format": "date"}', 'cannot check "format"'),
        ('json:{"type": [[]]}', "cannot check"),
        ('json:{"items": [{}]}', "must be a JSON object"),
        ('json:{"items": {"$ref": "#/items"}}', "refers to itself"),
    ],
    ids=ascii,
)
def test_bad_reward_is_refused(text, error):
    with pytest.raises(UsageError, match=error):
        parse_reward(text)


def test_time_is_linear_in_the_reply():
    reward = parse_reward("number\nexact\nchoice\njson\npattern:^(a+)+$")
    pieces = ["a", "1", "1,000", " ", "#", "#### ", "\\boxed{", "<answer>", "answer: ", '"\\', "`"]
    began = time.process_time()
    for piece in pieces:
        assert reward(piece * (REPLY_CHARS_MAX // len(piece) - 1) + "!", "7") == 0
    assert time.process_time() - began < 5  # quadratic time would take minutes


PIECES = ["a", "1", ",000", "1 ", " ", "\\boxed{", "\\text{", "answer: 1", "1 (", "(A) ", "*", "x="]


@pytest.mark.more
@pytest.mark.parametrize("piece", PIECES)
def test_time_is_linear_in_the_reply_and_the_answer(piece):
    reward = parse_reward(reward_text(["number", "exact", "choice"]))
    text = "1" + piece * (REPLY_CHARS_MAX // 2 // len(piece))
    began = time.process_time()
    assert reward(text, "7") == reward(f"Answer: {text}", "J") == 0
    assert reward.unmet_need(text)
    assert time.process_time() - began < 5  # quadratic time would take minutes
