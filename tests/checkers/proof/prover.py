"""Proves a stage of the spec by induction, with Z3.

The invariants hold at first; if they hold before an action, they hold after it; and they imply
agreement. For each of these claims, Z3 looks for a counterexample of any size. A claim is proved
only if Z3 answers that there is none.

Each question is a script in SMT-LIB, the language of all such solvers. It gets a fresh solver, and
a limit on work instead of on time, so the answer depends neither on earlier questions nor on load.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import z3

from .logic import (
    BOOL,
    Application,
    Effect,
    Function,
    Operation,
    Quantified,
    SomeGroup,
    Spec,
    Term,
    Variable,
)

MAX_WORK = 50_000_000
"""Z3's ``rlimit`` for one question: at least thirty times what the hardest one needs."""


class Claim(NamedTuple):
    """A claim holds if Z3 answers its script with ``expected``: "sat" or "unsat"."""

    name: str
    script: str
    expected: str = "unsat"


class NotProvedError(Exception):
    """Z3 has not given the answer that was needed."""


def prove(claims: Iterable[Claim], max_work: int = MAX_WORK) -> int:
    """Check each claim, and return how many there are.

    Raises:
        NotProvedError: at the first claim that is false, or that Z3 cannot decide.
    """
    count = 0
    for claim in claims:
        if not _holds(claim, max_work):
            raise NotProvedError(f"Z3 refutes: {claim.name}")
        count += 1
    return count


def counterexample(broken: Spec, max_work: int = MAX_WORK) -> str:
    """Return the name of the first claim of the induction that Z3 refutes.

    Raises:
        NotProvedError: Z3 refutes none, or cannot decide one.
    """
    for claim in induction(broken):
        if not _holds(claim, max_work):
            return claim.name
    raise NotProvedError("Z3 proves agreement even without this rule")


def _holds(claim: Claim, max_work: int) -> bool:
    solver = z3.Solver(ctx=z3.Context())
    solver.set(rlimit=max_work)
    solver.from_string(claim.script)
    answer = solver.check()
    if answer == z3.unknown:
        raise NotProvedError(f"Z3 answers unknown ({solver.reason_unknown()}): {claim.name}")
    return str(answer) == claim.expected


def induction(spec: Spec) -> Iterator[Claim]:
    """Yield the claims from which agreement follows, in every state that the spec can reach."""
    assumed = [*spec.assumptions.values()]
    given = [*assumed, *spec.invariants.values()]
    for name, invariant in spec.invariants.items():
        script = _Script(assumed).deny(invariant, spec.initially, from_nothing=True)
        yield Claim(f"at first, {name}", str(script))
    for verb, action in spec.actions.items():
        for name, invariant in spec.invariants.items():
            script = _Script([*given, *action.rules.values()]).deny(invariant, action.effects)
            yield Claim(f"after `{verb}`, {name}", str(script))
    yield Claim("the invariants imply agreement", str(_Script(given).deny(spec.agreement)))


def consistency(spec: Spec) -> Iterator[Claim]:
    """Yield the claims that no step of the induction starts from a contradiction."""
    given = [*spec.assumptions.values(), *spec.invariants.values()]
    for verb, action in spec.actions.items():
        script = _Script([*given, *action.rules.values()])
        yield Claim(f"`{verb}` is possible", str(script), expected="sat")


QUORUM_SIZES = Claim(
    "for any number of members, the quorums are large enough to overlap as assumed",
    """
    (declare-const n Int)
    (define-fun majority () Int (+ (div n 2) 1))
    (define-fun fast () Int (div (+ (* 3 n) 3) 4))
    (assert (>= n 1))
    (assert (not (and (> (* 2 majority) n)
                      (> (+ majority (* 2 fast)) (* 2 n))
                      (<= majority fast n))))
    """,
)


class _Script:
    """A script in SMT-LIB that asserts formulas, and declares all that they mention."""

    def __init__(self, given: Iterable[Term]) -> None:
        self._sorts: dict[str, None] = {}
        self._declarations: dict[str, str] = {}  # by name; each needs only earlier ones
        self._effects: Sequence[Effect] = ()
        self._from_nothing = False
        self._assertions = [self._text(each) for each in given]

    def deny(
        self, formula: Term, effects: Sequence[Effect] = (), *, from_nothing: bool = False
    ) -> _Script:
        """Assert that a formula is false after some effects.

        Args:
            from_nothing: whether no fact is true before the effects. Otherwise, any may be.
        """
        self._effects, self._from_nothing = effects, from_nothing
        self._assertions.append(f"(not {self._text(formula, after=True)})")
        return self

    def __str__(self) -> str:
        sorts = [f"(declare-sort {sort} 0)" for sort in self._sorts if sort != BOOL]
        assertions = [f"(assert {each})" for each in self._assertions]
        return "\n".join([*sorts, *self._declarations.values(), *assertions])

    def _text(self, term: Term, *, after: bool = False) -> str:
        """Translate a term, about the state before the effects or ``after`` them."""

        def applied(name: str, terms: Iterable[Term]) -> str:
            return _applied(name, [self._text(each, after=after) for each in terms])

        match term:
            case Variable(sort, name):
                return self._declare(Function(name, (), sort)) if term.is_parameter else name
            case Operation(_, "<", (left, right)):
                order = Function(f"{left.sort}<", (left.sort, right.sort))
                return applied(self._declare(order), (left, right))
            case Operation(_, operator, operands):
                return applied(operator, operands)
            case Application(_, function, arguments):
                is_changed = after and function.is_state
                name = self._define_after(function) if is_changed else self._declare(function)
                return applied(name, arguments)
            case Quantified(_, quantifier, variables, body):
                bound = self._bind((each.name, each.sort) for each in variables)
                return applied(f"{quantifier} {bound}", [body])
            case SomeGroup():
                return self._text(term.meaning, after=after)
        raise TypeError(f"{term!r} is no term")

    def _bind(self, variables: Iterable[tuple[str, str]]) -> str:
        sorts = dict(variables)
        self._sorts |= dict.fromkeys(sorts.values())
        return f"({' '.join(f'({name} {sort})' for name, sort in sorts.items())})"

    def _declare(self, function: Function) -> str:
        name, sorts, result, _ = function
        self._sorts |= dict.fromkeys([*sorts, result])
        self._declarations[name] = f"(declare-fun {name} ({' '.join(sorts)}) {result})"
        return name

    def _define_after(self, relation: Function) -> str:
        """Define a relation after the effects in terms of the state before, and return its name."""
        name, places = f"{relation.name}_after", [f"x{i}" for i in range(len(relation.sorts))]
        holds = "false" if self._from_nothing else _applied(self._declare(relation), places)
        for fact, where, value in self._effects:
            if fact.function == relation:
                is_hit = self._text(where)
                for argument, place in zip(fact.arguments, places, strict=True):
                    if isinstance(argument, Variable) and not argument.is_parameter:
                        is_hit = f"(let (({argument.name} {place})) {is_hit})"
                    else:
                        is_hit = f"(and (= {self._text(argument)} {place}) {is_hit})"
                holds = f"(or {holds} {is_hit})" if value else f"(and {holds} (not {is_hit}))"
        bound = self._bind(zip(places, relation.sorts, strict=True))
        self._declarations[name] = f"(define-fun {name} {bound} Bool {holds})"
        return name


def _applied(name: str, arguments: Sequence[str]) -> str:
    return f"({name} {' '.join(arguments)})" if arguments else name
