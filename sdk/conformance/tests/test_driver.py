"""Tests of the driver's pure parts. The planted bugs test the rest."""

import asyncio
import json
import random
import unittest
from collections import Counter
from typing import Any

from driver import scenario, wire
from driver.planted import BUGS
from driver.processes import REPOSITORY
from driver.soak.backlog import check_effects, check_recovery
from driver.soak.caller import CLOSED, OPEN, Answers
from driver.soak.kills import Operation
from driver.soak.sagas import Plan
from driver.targets import TARGETS
from driver.values import Object, Violation, child_key, difference, substitute


class Patterns(unittest.TestCase):
    def test_values_that_match_and_values_that_do_not(self) -> None:
        cases: list[tuple[Any, Any, Any]] = [
            ({"a": 1}, {"a": 1, "b": 2}, {"b": 2}),
            ({"a": None}, {}, {"a": False}),
            ({}, {"a": 1}, None),
            ([1, {"a": 2}], [1, {"a": 2}], [1, {"a": 2}, 3]),
            (True, True, 1),
            ({"@regex": r"\d+"}, "12", "12 s"),
            ({"@one_of": [None, 1]}, None, 2),
            ({"@not": None}, "", None),
            ({"@has": [1, 2]}, [[0], [1, 2]], [[1]]),
            ({"@between": [1, 2]}, 1.5, None),
        ]
        for pattern, matching, other in cases:
            self.assertIsNone(difference(pattern, matching, "value"), pattern)
            self.assertIsNotNone(difference(pattern, other, "value"), pattern)

    def test_a_variable_keeps_its_type_unless_it_is_part_of_a_text(self) -> None:
        self.assertEqual(substitute({"a": ["${n}", "/${n}/${n}"]}, lambda _: 7), {"a": [7, "/7/7"]})

    def test_child_keys_are_those_of_the_vectors(self) -> None:
        vectors = json.loads((REPOSITORY / "sdk/rust/vectors/child.json").read_text())["children"]
        opaque = [vector for vector in vectors if vector["child"].startswith("child.")]
        self.assertTrue(opaque)
        for vector in opaque:
            self.assertEqual(child_key(vector["parent"], vector["step"]), vector["child"])


class Scenarios(unittest.TestCase):
    def test_each_rule_has_one_scenario_and_one_planted_bug(self) -> None:
        self.assertEqual(sorted(each.rule for each in scenario.load()), sorted(BUGS))

    def test_exceptions_name_targets(self) -> None:
        for each in scenario.load():
            self.assertLess(set(each.exceptions), set(TARGETS), each.rule)

    def test_a_misspelled_member_is_refused(self) -> None:
        self.assertRaisesRegex(ValueError, "chunkd", scenario.build_request, {"chunkd": True}, "case")


class Wire(unittest.IsolatedAsyncioTestCase):
    async def test_a_body_is_complete_only_with_its_last_byte(self) -> None:
        asyncio.get_running_loop().slow_callback_duration = 60
        for seed in range(300):
            dice = random.Random(seed)
            body = dice.randbytes(dice.choice((0, 1, 20, 12_000)))
            encoded = wire.Request("POST", "200", chunked=dice.random() < 0.5, body=body).encode()
            for data in (encoded, encoded[: dice.randrange(len(encoded))], encoded[:-1]):
                reader, response = asyncio.StreamReader(), wire.Response()
                reader.feed_data(data)
                reader.feed_eof()
                try:
                    await wire.read_response(reader, response)
                except wire.BROKEN:
                    self.assertTrue(body.startswith(response.body), seed)
                else:
                    self.assertEqual(response.body, body, seed)
                self.assertEqual(response.complete, data == encoded, seed)


def _effect(token: str, possible_duplicate: bool) -> Object:
    return {"fencing_token": token, "possible_duplicate": possible_duplicate}


class Checkers(unittest.TestCase):
    def test_histories_of_a_key(self) -> None:
        first, second = _effect("1.9", False), _effect("1.10", True)
        Operation("k", False, 0, [second, first], {b'{"key": "k", "effect": 2}'}).check()
        broken = {
            "unprotected": Operation("k", False, 0, [None]),
            "ran twice": Operation("k", False, 0, [second, second]),
            "unmarked": Operation("k", False, 0, [_effect("1.10", False), _effect("1.9", True)]),
            "under hold": Operation("k", True, 0, [first, second]),
            "under regrant": Operation("k", False, 0, [first], is_unknown=True),
            "several stored": Operation("k", False, 0, [first, second], {b"1", b"2"}),
            "of no effect": Operation("k", False, 0, [first], {b'{"key": "k", "effect": 2}'}),
        }
        for message, operation in broken.items():
            self.assertRaisesRegex(Violation, message, operation.check)

    def test_answers_during_a_fault(self) -> None:
        def violations(policy: str, retry: str, new: str = "201 unprotected", executions: int = 0) -> str:
            answers = Answers()
            answers.retries[policy][retry], answers.executions = 1, executions
            answers.new |= {"early": [("503", 0.0)], "late": [(new, 0.0)]}
            return "; ".join(answers.violations(replayed=[CLOSED], refusing=["early"]))

        self.assertEqual(violations(OPEN, "503") + violations(CLOSED, "201 replayed"), "")
        self.assertEqual(violations(OPEN, "503", executions=1), "1 ran again")
        self.assertEqual(violations(OPEN, "502 unprotected"), "1 ran again")
        self.assertIn("fails open got 1 x 500", violations(OPEN, "500"))
        self.assertIn("fails closed got 1 x 503", violations(CLOSED, "503"))
        self.assertIn("late got 1 x 503", violations(OPEN, "503", new="503"))

    def test_a_backlog_after_an_outage(self) -> None:
        messages = [f"m{number}" for number in range(40)]
        sent = set(messages)
        check_recovery(sent, Counter(messages[27:]), messages[:28], in_work=3)
        self.assertRaisesRegex(Violation, "29 keys", check_recovery, sent, Counter(messages[27:]), messages[:29], 3)
        self.assertRaisesRegex(Violation, "not done", check_recovery, sent, Counter(messages[29:]), messages[:28], 3)
        check_effects(sent, Counter(messages))
        broken = {"never run": messages[1:], "more than once": ["m1", *messages[1:]], "never sent": [*messages, "x"]}
        for message, rows in broken.items():
            self.assertRaisesRegex(Violation, message, check_effects, sent, Counter(rows))

    def test_histories_of_a_saga(self) -> None:
        plan, problem = Plan(["a", "b", "c"], "c", True), {"code": "saga-refused", "step": "c"}
        right = ["do a", "do b", "undo b", "undo a"]
        plan.check("k", right, 422, problem)
        for effects in (right[:3], ["do a", *right], ["do a", "do b", "undo a", "undo b"], [*right, "undo c"]):
            self.assertRaisesRegex(Violation, "effects", plan.check, "k", effects, 422, problem)
        self.assertRaisesRegex(Violation, "response", plan.check, "k", right, 201, problem)
