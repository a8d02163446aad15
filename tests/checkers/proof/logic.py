"""The notation of the spec: formulas of first-order logic, and actions that change relations.

A formula is only data. :mod:`.prover` translates it for Z3, and :mod:`.machine` into Python, so
runs of the real code are checked against the very formulas that are proved.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

BOOL = "Bool"


@dataclass(frozen=True, eq=False)
class Term:
    """A formula, or a thing such as a ballot. ``==``, ``!=`` and ``<`` build formulas."""

    sort: str

    def __eq__(self, other: Term) -> Term:
        return Operation(BOOL, "=", (self, other))

    def __ne__(self, other: Term) -> Term:
        return not_(self == other)

    def __lt__(self, other: Term) -> Term:
        return Operation(BOOL, "<", (self, other))

    def __bool__(self) -> bool:
        raise TypeError("a formula has no truth value in Python: use and_, or_, not_ or if_")

    __hash__ = object.__hash__


@dataclass(frozen=True, eq=False)
class Variable(Term):
    """A small letter is a parameter of an action. A capital is bound by a quantifier."""

    name: str

    @property
    def is_parameter(self) -> bool:
        return self.name.islower()


@dataclass(frozen=True, eq=False)
class Operation(Term):
    """A connective or a comparison. ``operator`` is its name in SMT-LIB."""

    operator: str
    operands: tuple[Term, ...]


@dataclass(frozen=True, eq=False)
class Application(Term):
    """A function or relation with its arguments, such as ``voted(n, b, v)``."""

    function: Function
    arguments: tuple[Term, ...]


@dataclass(frozen=True, eq=False)
class Quantified(Term):
    """``quantifier`` is "forall" or "exists"."""

    quantifier: str
    variables: tuple[Variable, ...]
    body: Term


@dataclass(frozen=True, eq=False)
class SomeGroup(Term):
    """See :func:`some_group`."""

    group: Variable
    is_enough: Term
    condition: Term

    @property
    def meaning(self) -> Term:
        return exists([self.group], and_(self.is_enough, all_of(self.group, self.condition)))


class Function(NamedTuple):
    """A function or relation. Only those with ``is_state`` change during a run."""

    name: str
    sorts: tuple[str, ...]
    result: str = BOOL
    is_state: bool = False

    def __call__(self, *arguments: Term) -> Application:
        assert tuple(each.sort for each in arguments) == self.sorts, f"wrong sorts for {self.name}"
        return Application(self.result, self, arguments)


def variables(sort: str, names: str) -> list[Variable]:
    return [Variable(sort, name) for name in names.split()]


def constant(name: str, *sorts: str, result: str = BOOL) -> Function:
    """Declare a function or relation that never changes. Only assumptions say what it means."""
    return Function(name, sorts, result)


def state(name: str, *sorts: str) -> Function:
    """Declare a relation that actions change. At first, it is false for all arguments."""
    return Function(name, sorts, is_state=True)


# --- Formulas --------------------------------------------------------------------------

TRUE = Operation(BOOL, "true", ())


def not_(formula: Term) -> Term:
    return Operation(BOOL, "not", (formula,))


def and_(*formulas: Term) -> Term:
    return Operation(BOOL, "and", formulas)


def or_(*formulas: Term) -> Term:
    return Operation(BOOL, "or", formulas)


def implies(premise: Term, conclusion: Term) -> Term:
    return Operation(BOOL, "=>", (premise, conclusion))


def if_(condition: Term, then: Term, otherwise: Term) -> Term:
    return Operation(BOOL, "ite", (condition, then, otherwise))


def forall(bound: list[Variable], body: Term) -> Term:
    return Quantified(BOOL, "forall", tuple(bound), body)


def exists(bound: list[Variable], body: Term) -> Term:
    return Quantified(BOOL, "exists", tuple(bound), body)


def is_ordered(sort: str) -> Term:
    """``<`` is a strict total order of this sort."""
    x, y, z = variables(sort, "X Y Z")
    is_transitive = implies(and_(x < y, y < z), x < z)
    return forall([x, y, z], and_(not_(x < x), or_(x < y, x == y, y < x), is_transitive))


# --- Groups of acceptors. In each `condition`, N stands for a member of the group -------

NODE, GROUP = "Node", "Group"
N = Variable(NODE, "N")
has = constant("has", GROUP, NODE)


def all_of(group: Term, condition: Term) -> Term:
    return forall([N], implies(has(group, N), condition))


def any_of(group: Term, condition: Term) -> Term:
    return exists([N], and_(has(group, N), condition))


def some_group(group: Variable, is_enough: Term, condition: Term) -> Term:
    """There is a group that is enough, such as a majority, and all of which meet the condition.

    A group that is enough must stay so if acceptors are added. Then the machine has to try only
    the group of all that meet the condition, instead of every subset.
    """
    return SomeGroup(BOOL, group, is_enough, condition)


# --- Actions ---------------------------------------------------------------------------


class Effect(NamedTuple):
    """Sets a fact to ``value``, for all values of its capitals for which ``where`` held before."""

    fact: Application
    where: Term = TRUE
    value: bool = True


class Action(NamedTuple):
    """A step that may be taken at any time, with any parameters that satisfy all its rules.

    Attributes:
        story: describes the step, with the parameters in braces.
        rules: by their names.
        effects: what changes; all else stays as it is.
    """

    story: str
    rules: dict[str, Term]
    effects: list[Effect]


class Spec(NamedTuple):
    """A stage of the spec, as data: what the methods of :class:`.spec.Paxos` return."""

    assumptions: dict[str, Term]
    initially: list[Effect]
    actions: dict[str, Action]
    invariants: dict[str, Term]
    agreement: Term
    chosen: Term  # the value v is chosen at the ballot b

    def without(self, name: str) -> Spec:
        """Return the spec without the assumption or rule of this name."""

        def others(formulas: dict[str, Term]) -> dict[str, Term]:
            return {each: formula for each, formula in formulas.items() if each != name}

        return self._replace(
            assumptions=others(self.assumptions),
            actions={
                verb: each._replace(rules=others(each.rules)) for verb, each in self.actions.items()
            },
        )
