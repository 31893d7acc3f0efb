"""Loads and runs the scenarios in `scenarios/`. The package's docstring describes their format."""

import operator
import re
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache, reduce
from pathlib import Path
from typing import Any, Final

import yaml

from postingengine import id_for, id_of_name, leg_id, new_id
from tests.conformance.driver import Driver, Json
from tests.conformance.proxy import LossyProxy

STEP_OPTIONS: Final = {
    *("expect", "outcome", "cause", "parts", "replayed", "retry", "without"),
    *("select", "save", "by", "only", "except", "copies"),
}
SUCCESSES: Final = {"create_account": "ACCOUNT_CREATED", "update_account": "ACCOUNT_UPDATED", "annotate": "APPLIED"}
EXACT_FIELDS: Final = {"metadata", "annotations", "set"}
"""The maps that must have no further keys, so that a scenario can check that a pair is gone."""


class ExactLoader(yaml.SafeLoader):
    """Reads a number with a decimal point as text, because it is an amount."""


ExactLoader.add_constructor(yaml.compose("1.0", yaml.SafeLoader).tag, ExactLoader.construct_scalar)


@cache
def load_scenarios(topic: str) -> list[Json]:
    """Return the scenarios of a file, with one copy per case."""
    text = (Path(__file__).with_name("scenarios") / f"{topic}.yml").read_text(encoding="utf-8")
    scenarios = ExactLoader(text).get_single_data()
    return [scenario | {"case": case} for scenario in scenarios for case in scenario.get("cases", [{}])]


def _project(actual: Any, expected: Any) -> Any:
    if isinstance(actual, dict) and isinstance(expected, dict) and expected.keys() <= actual.keys():
        return {
            name: actual[name] if name in EXACT_FIELDS else _project(actual[name], value)
            for name, value in expected.items()
        }
    if isinstance(actual, list) and isinstance(expected, list) and len(actual) == len(expected):
        return [_project(*pair) for pair in zip(actual, expected, strict=True)]
    is_part = isinstance(actual, str) and isinstance(expected, str) and expected[:1] == "~" and expected[1:] in actual
    return expected if is_part else actual


def check(response: Json, expected: Json) -> None:
    """Assert that a response has the expected fields. It may have others too, and "~text" matches part of a text."""
    assert _project(response, expected) == expected, f"expected {expected}\ngot {response}"


def _build_expectation(step: Json, command: Json) -> Json:
    """Return the results of a write that has no `expect`."""
    outcome = step.get("outcome", SUCCESSES.get(command["op"], "POSTED"))
    result = {"outcome": outcome, "replayed": step.get("replayed", False)}
    if legs := command.get("transfers"):
        outcomes = outcome if isinstance(outcome, list) else [outcome] * len(legs)
        return {
            "results": [result | {"id": leg["id"], "outcome": name} for leg, name in zip(legs, outcomes, strict=True)]
        }
    id = command.get("transfer", command.get("payment", command))["id"]
    if "parts" not in step:
        return result | {"id": id}
    ids = [id, *(str(leg_id(uuid.UUID(id), f"source:{index}")) for index in range(1, len(step["parts"])))]
    return {"results": [result | {"id": id, "moved": part} for id, part in zip(ids, step["parts"], strict=True)]}


@dataclass
class ScenarioRun:
    """One run of a scenario with the driver of one client."""

    client: str
    driver: Driver
    others: dict[str, Callable[[Json], Json]]
    """The functions that run a command through another interface, by the step's `by`."""
    variables: Json
    get_proxy: Callable[[], LossyProxy]
    transfers: dict[str, Json] = field(default_factory=dict)

    def run(self, scenario: Json) -> None:
        self.variables |= {name: str(id_of_name(str(new_id()), key=name)) for name in scenario.get("with_key", ())}
        self.variables |= self._substitute(scenario["case"])
        self._run_step(scenario["steps"])

    def _run_step(self, template: Json | list[Any]) -> None:
        if isinstance(template, list):
            for nested in template:
                self._run_step(nested)
        elif "together" in template:
            steps = self._substitute(template["together"] * template["copies"])
            commands = [self._build_command(step) for step in steps]
            responses = self.driver.call("together", commands=commands)["responses"]
            for step, command, response in zip(steps, commands, responses, strict=True):
                self._verify(step, command, response)
        elif self.client in template.get("only", [self.client]) and self.client not in template.get("except", ()):
            self._perform(self._substitute(template))

    def _perform(self, step: Json) -> None:
        call = self.others[step["by"]] if "by" in step else lambda command: self.driver.call(**command)
        if "connect" in step:
            self.driver.connect(*step["connect"].pop("servers"), **step["connect"])
        elif "proxy" in step:
            vars(self.get_proxy()).update(step["proxy"])
        elif "balances" in step:
            for account, amounts in step["balances"].items():
                values = amounts if isinstance(amounts, list) else [amounts]
                expected = dict(zip(("posted", "available"), values, strict=False))
                check(call({"op": "balance", "account": account}), {"balance": expected})
        else:
            command = self._build_command(step)
            for attempt in [{"replayed": False}, {"replayed": True}] if step.get("retry") else [{}]:
                self._verify(step | attempt, command, call(command))

    def _build_command(self, step: Json) -> Json:
        (op,) = step.keys() - STEP_OPTIONS
        defaults = {"create_account": {"ledger": "EUR", "no_overdraft": False}, "update_account": {"id": str(new_id())}}
        fields = defaults.get(op, {}) | {name: value for name, value in step[op].items() if value is not None}
        fields |= {name: self._build_transfer(fields[name]) for name in fields.keys() & {"transfer", "original"}}
        if "transfers" in fields:
            fields["transfers"] = [self._build_transfer(leg) for leg in fields["transfers"]]
        return {"op": op, **fields}

    def _build_transfer(self, values: str | list[Any]) -> Json:
        if isinstance(values, str):
            return self.transfers[values]
        id, debit, credit, amount, *extra = values
        self.transfers[id] = dict(*extra, id=id, debit=debit, credit=credit, amount=amount, ledger="EUR")
        return self.transfers[id]

    def _verify(self, step: Json, command: Json, response: Json) -> None:
        response.get("accounts", []).sort(key=operator.itemgetter("id"))
        results = response.get("results", [response])
        if "expect" in step:
            check(reduce(operator.getitem, step.get("select", ()), response), step["expect"])
        elif "cause" in step:
            causes = [result for result in results if result.get("outcome") != "CHAIN_FAILED"]
            check({"causes": causes}, {"causes": [{"outcome": step["cause"]}] * max(len(causes), 1)})
        elif "save" not in step:
            check(response, _build_expectation(step, command))
        if "replayed" in step:
            assert {result["replayed"] for result in results} == {step["replayed"]}, response
        if "without" in step:
            assert response.get(step["without"]) is None, response
        self.variables |= {
            name: reduce(operator.getitem, path, response) for name, path in step.get("save", {}).items()
        }

    def _substitute(self, value: Any) -> Any:
        if isinstance(value, dict):
            return {self._substitute(name): self._substitute(item) for name, item in value.items()}
        if isinstance(value, list):
            return [self._substitute(item) for item in value]
        if not isinstance(value, str):
            return value
        if leg := re.fullmatch(r"\$\{(\w+)([/~])(.+)\}", value):
            derive = leg_id if leg[2] == "/" else id_for
            return str(derive(uuid.UUID(self._look_up(leg[1])), self._substitute(leg[3])))
        if re.fullmatch(r"\$\w+", value):
            return self._look_up(value[1:])
        return re.sub(r"\$(\w+)", lambda variable: str(self._look_up(variable[1])), value)

    def _look_up(self, name: str) -> Any:
        if name == "proxy":
            return self.get_proxy().address
        return str(new_id()) if name == "new" else self.variables.setdefault(name, str(new_id()))
