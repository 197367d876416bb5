"""Each table keeps its own columns and labels, and a model that chats has no labels."""

import json

import pytest

from p2pnet.data.labels import NAMELESS, TABLES_MAX, Names, names_from_json
from p2pnet.data.learned_tables import after_training, joined_tables, tables_of

TEAMS = Names(("fees", "post"), ("text",), "team", is_task=True)
MOODS = Names(("bad", "good"), ("review",), "mood", is_task=True)
BOTH = joined_tables([TEAMS, MOODS, TEAMS])


def test_a_mix_with_conversations_keeps_only_the_columns() -> None:
    assert joined_tables([NAMELESS, TEAMS]) == Names((), ("text",), "team")
    assert after_training(TEAMS, NAMELESS) == Names((), ("text",), "team")


def test_tasks_keep_their_labels_through_later_jobs() -> None:
    assert BOTH.tables == (TEAMS, MOODS)
    assert after_training(MOODS, TEAMS) == BOTH
    later = after_training(BOTH, MOODS._replace(classes=("odd",)))
    assert later.tables == (MOODS._replace(classes=("bad", "good", "odd")), TEAMS)
    assert (tables_of(BOTH, MOODS), tables_of(BOTH, NAMELESS)) == (MOODS, BOTH)


def test_stored_tables_have_a_limit() -> None:
    names = joined_tables([TEAMS._replace(reply=f"team {n}") for n in range(TABLES_MAX + 1)])
    stored = json.loads(json.dumps(names.to_json()))
    assert names_from_json(stored) == names
    assert len(names.tables) == TABLES_MAX
    for others in (stored["others"] * 2, 7, [[]]):
        with pytest.raises(ValueError, match=r"tables|no names"):
            names_from_json(stored | {"others": others})


def test_a_chat_model_of_an_earlier_release_loses_its_labels() -> None:
    stored = {"classes": ["fees", "post"], "columns": ["text"], "reply": "team", "is_task": True}
    assert names_from_json(stored) == TEAMS
    assert names_from_json(stored | {"is_task": False}) == Names((), ("text",), "team")
