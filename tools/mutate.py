"""Put small faults into source files, one at a time, and list those that no test notices.

    .venv/bin/python tools/mutate.py dnsproxy/cache/zombies.py -- tests/cache tests/namemanager

The arguments after `--` go to pytest. The tests run once to show which lines each of them reaches. Then each
fault gets a forked process, which runs the tests that reach it. No file is changed, so a test that starts the
program in another process cannot notice a fault.
"""

import argparse
import ast
import gc
import importlib
import multiprocessing
import os
import random
import signal
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from types import CodeType, FunctionType

import coverage
import pytest
from _pytest.runner import runtestprotocol

FORK = multiprocessing.get_context("fork")
OPPOSITE_FUNCTIONS = {"min": "max", "max": "min", "any": "all", "all": "any"}
OPPOSITE_OPERATORS = {ast.Add: ast.Sub, ast.Sub: ast.Add}


@dataclass(frozen=True)
class Mutation:
    """One fault: `node` is replaced by `replacement`."""

    path: Path
    node: ast.stmt | ast.expr
    replacement: str
    lines: range  # Only a test that runs one of these lines can notice the fault.
    function_lines: range

    def __str__(self) -> str:
        original = ast.unparse(self.node)
        return f"{self.path}:{self.node.lineno}: {original[:120]}  ->  {self.replacement[:60]}"

    def mutated_source(self) -> bytes:
        """Return the file with the fault in it. All other code stays on its line."""
        node = self.node
        rows = self.path.read_bytes().splitlines(keepends=True)
        before = b"".join(rows[: node.lineno - 1]) + rows[node.lineno - 1][: node.col_offset]
        after = rows[node.end_lineno - 1][node.end_col_offset :] + b"".join(rows[node.end_lineno :])
        padding = "\n" * (node.end_lineno - node.lineno)
        if isinstance(node, ast.stmt):
            return before + f"{self.replacement}{padding}".encode() + after
        return before + f"({self.replacement}{padding})".encode() + after


def find_mutations(path: Path) -> list[Mutation]:
    """Return the faults that can be put into the functions of a file, in the order of their lines."""
    found = {}
    for function in ast.walk(ast.parse(path.read_bytes())):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        for statement in function.body:
            if function.name == "__init__" and isinstance(statement, ast.Assign):
                continue  # Any test notices a missing attribute.
            for node in ast.walk(statement):
                for target, replacement, reached in _faults_of(node):
                    mutation = Mutation(path, target, replacement, _lines_of(reached), _lines_of(function))
                    found[target, replacement] = mutation
    return sorted(found.values(), key=lambda mutation: mutation.node.lineno)


def _lines_of(node: ast.AST) -> range:
    return range(node.lineno, node.end_lineno + 1)


def _faults_of(node: ast.AST) -> Iterator[tuple[ast.AST, str, ast.AST]]:
    """Yield what to replace, its replacement, and the code that a test has to run to notice that."""
    match node:
        case ast.stmt() if _is_removable(node):
            yield node, "pass", node
        case ast.If(test=test, body=body, orelse=orelse):
            # If the branch is one removable statement, skipping it is the same fault as removing that.
            if orelse or len(body) > 1 or not _is_removable(body[0]):
                yield test, "False", body[0]
            # Nearly any test notices a guard that always returns or raises.
            if not isinstance(body[-1], ast.Return | ast.Raise | ast.Continue | ast.Break):
                yield test, "True", test
        case ast.IfExp(test=test):
            yield test, "True", node
            yield test, "False", node
        case ast.comprehension(ifs=conditions):
            for condition in conditions:
                yield condition, "True", condition
        case ast.BoolOp(op=operator, values=operands):
            for operand in operands:
                yield operand, str(isinstance(operator, ast.And)), operand
        case ast.BinOp(left=left, op=ast.Add() | ast.Sub() as operator, right=right):
            opposite = OPPOSITE_OPERATORS[type(operator)]
            yield node, ast.unparse(ast.BinOp(left, opposite(), right)), node
        case ast.Call(func=ast.Name(id=name)) if name in OPPOSITE_FUNCTIONS:
            yield node.func, OPPOSITE_FUNCTIONS[name], node


def _is_removable(statement: ast.stmt) -> bool:
    """Tell whether a statement only has an effect. Without one that binds a name, the code would crash."""
    match statement:
        case ast.Expr(value=value):
            # A function without its call of `super` has other free variables, and could not be swapped in.
            return not isinstance(value, ast.Constant) and "super()" not in ast.unparse(value)
        case ast.Assign(targets=targets):
            return all(isinstance(target, ast.Attribute | ast.Subscript) for target in targets)
    return isinstance(statement, ast.AugAssign | ast.Delete)


def _code_objects(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _code_objects(constant)


def _in_child(work: Callable[[Connection], None]) -> list:
    """Run `work` in a forked process, and return all that it sent. End whatever it has left running."""
    receiver, sender = FORK.Pipe(duplex=False)

    def child() -> None:
        os.setpgid(0, 0)
        work(sender)
        os._exit(0)  # A faulty thread must not keep the process alive.

    process = FORK.Process(target=child)
    process.start()
    received = []
    try:
        while process.is_alive() or receiver.poll():
            if receiver.poll(0.01):
                received.append(receiver.recv())
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    return received


def _passes(test: pytest.Item, following: pytest.Item | None) -> bool:
    return not any(report.failed for report in runtestprotocol(test, log=False, nextitem=following))


class Mutator:
    """A pytest plugin that tries the mutations instead of running the tests in the usual way."""

    def __init__(self, mutations: list[Mutation], budget: float) -> None:
        self.mutations = mutations
        self.budget = budget
        self.survivors = 0
        self.tests: list[pytest.Item] = []  # Elsewhere, a test is its index in this list.
        self.seconds: dict[int, float] = {}  # only of the tests that pass without a fault
        self.tests_by_line: dict[tuple[str, int], set[int]] = defaultdict(set)
        self.functions: dict[str, list[FunctionType]] = defaultdict(list)
        self.killers: dict[int, tuple[Path, range]] = {}  # the function in which a test last found a fault

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection(self) -> None:
        """Let a property test stop at its first failure, since nobody reads the example."""
        from hypothesis import Phase, settings  # noqa: PLC0415 - pytest has to import it first

        settings.register_profile("mutate", settings(), phases=[Phase.explicit, Phase.generate])
        settings.load_profile("mutate")

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Print each mutation that survives."""
        if session.testsfailed or not session.items:
            raise session.Interrupted("the tests could not be collected")
        self.tests = session.items
        paths = {mutation.path for mutation in self.mutations}
        self._find_functions(paths)
        gc.freeze()  # A collection in a child would copy all of our memory.
        self._trace(paths)

        for mutation in self.mutations:
            reaching = self._tests_reaching(mutation)
            chosen = self._within_budget(reaching)
            killer = self._find_killer(mutation, chosen)
            if killer is None:
                self.survivors += 1
                print(f"{mutation}  [passed {len(chosen)} of {len(reaching)} tests]", flush=True)
            else:
                self.killers[killer] = mutation.path, mutation.function_lines
        return True

    def _find_functions(self, paths: set[Path]) -> None:
        for path in paths:
            importlib.import_module(".".join(path.with_suffix("").parts))
        for candidate in gc.get_objects():
            if type(candidate) is FunctionType:
                self.functions[candidate.__code__.co_filename].append(candidate)

    def _trace(self, paths: set[Path]) -> None:
        """Run all tests without a fault, to learn how long each takes and which lines it reaches."""

        def work(sender: Connection) -> None:
            tracer = coverage.Coverage(data_file=None, include=[str(path.resolve()) for path in paths])
            tracer.set_option("run:disable_warnings", ["no-data-collected"])
            tracer.start()
            seconds = {}
            for index, test in enumerate(self.tests):
                tracer.switch_context(str(index))
                started = time.monotonic()
                if _passes(test, self.tests[(index + 1) % len(self.tests)]):
                    seconds[index] = time.monotonic() - started
            tracer.stop()
            data = tracer.get_data()
            sender.send((seconds, {name: data.contexts_by_lineno(name) for name in data.measured_files()}))

        [(self.seconds, contexts_by_file)] = _in_child(work)
        for name, contexts_by_line in contexts_by_file.items():
            for line, contexts in contexts_by_line.items():
                self.tests_by_line[name, line] = {int(context) for context in contexts if context}
        print(f"{len(self.seconds)} of {len(self.tests)} tests pass without a fault.", flush=True)

    def _tests_reaching(self, mutation: Mutation) -> list[int]:
        """Return the tests that could notice a mutation, the most promising first."""
        name = str(mutation.path.resolve())
        reaching = set()
        for line in mutation.lines:
            reaching |= self.tests_by_line[name, line]

        # Tests that run the same lines of the function tend to notice the same faults. So the quickest of
        # each such group comes first, then the second of each, and so on.
        turns = {}
        group_sizes = Counter()
        tests_of_lines = [self.tests_by_line[name, line] for line in mutation.function_lines]
        for test in sorted(reaching & self.seconds.keys(), key=self.seconds.get):
            group = tuple(test in tests for tests in tests_of_lines)
            group_sizes[group] += 1
            has_killed_here = self.killers.get(test) == (mutation.path, mutation.function_lines)
            turns[test] = 0 if has_killed_here else group_sizes[group]
        return sorted(turns, key=turns.get)

    def _within_budget(self, tests: list[int]) -> list[int]:
        chosen = []
        left = self.budget
        for test in tests:
            if not chosen or self.seconds[test] <= left:
                chosen.append(test)
                left -= self.seconds[test]
        return chosen

    def _find_killer(self, mutation: Mutation, tests: list[int]) -> int | None:
        """Return a test that fails with the mutation, and passes without it."""
        while tests:
            failed = self._first_failure(tests, mutation)
            if failed is None or failed in self.killers or self._first_failure([failed], None) is None:
                return failed
            del self.seconds[failed]  # It also fails without a fault, so it proves nothing.
            tests = tests[tests.index(failed) + 1 :]
        return None

    def _first_failure(self, tests: list[int], mutation: Mutation | None) -> int | None:
        """Run tests until one fails or hangs, and return that one."""

        def work(sender: Connection) -> None:
            if mutation:
                self._apply(mutation)
            for position, index in enumerate(tests):
                sender.send(index)
                signal.setitimer(signal.ITIMER_REAL, 2 + 5 * self.seconds[index])  # ends the process
                following = tests[(position + 1) % len(tests)]
                if not _passes(self.tests[index], self.tests[following] if following != index else None):
                    return
            sender.send(None)

        return _in_child(work)[-1]

    def _apply(self, mutation: Mutation) -> None:
        """Give the functions that are loaded already the code of the mutated file."""
        name = str(mutation.path.resolve())
        module = compile(mutation.mutated_source(), name, "exec", dont_inherit=True)
        mutated = {(code.co_qualname, code.co_firstlineno): code for code in _code_objects(module)}
        for function in self.functions[name]:
            original = function.__code__
            code = mutated.get((original.co_qualname, original.co_firstlineno))
            if code and code.co_freevars == original.co_freevars:
                function.__code__ = code


def _line_numbers(text: str) -> set[int]:
    numbers = set()
    for part in text.split(","):
        first, _, last = part.partition("-")
        numbers.update(range(int(first), int(last or first) + 1))
    return numbers


def main() -> int:
    """Return 1 if a mutation has survived."""
    words = sys.argv[1:]
    split = words.index("--") if "--" in words else len(words)
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("files", nargs="+", type=Path, help="source files, relative to the checkout")
    parser.add_argument("--lines", type=_line_numbers, help="mutate only these lines, such as 10-40,52")
    parser.add_argument("--sample", type=int, metavar="N", help="try a random sample of N mutations")
    parser.add_argument("--seed", type=int, default=1, help="choose another sample")
    parser.add_argument("--seconds", type=float, default=60, help="time for the tests of one mutation (60)")
    options = parser.parse_args(words[:split])

    mutations = []
    for path in options.files:
        mutations += find_mutations(path)
    if options.lines:
        mutations = [mutation for mutation in mutations if mutation.node.lineno in options.lines]
    if options.sample and options.sample < len(mutations):
        mutations = random.Random(options.seed).sample(mutations, options.sample)
    if not mutations:
        parser.error("there is nothing to mutate in these lines")

    mutator = Mutator(mutations, options.seconds)
    code = pytest.main(["-qq", "--tb=no", "-m", "not kernel", *words[split + 1 :]], plugins=[mutator])
    if code:
        return code
    print(f"{mutator.survivors} of {len(mutations)} mutations survived.")
    return 1 if mutator.survivors else 0


if __name__ == "__main__":
    sys.exit(main())
