"""Prepare a test script for the sandbox, without running it: find its tests, and make each one report its outcome."""

from __future__ import annotations

import ast
import re
import warnings
from types import CodeType
from typing import NamedTuple

from rlhf_cli.reward.code import names
from rlhf_cli.reward.code.program import Given
from rlhf_cli.reward.code.sandboxed.loading import random_modules
from rlhf_cli.reward.code.syntax import (
    BadTests,
    Definition,
    Function,
    ReturnOrYield,
    calls,
    dotted,
    is_generator,
    last_name,
    names_bound,
    names_read,
    parameters,
    parse,
)
from rlhf_cli.reward.code.unsupported import (
    check_discarded_calls,
    check_supported,
    check_test_function,
    is_fixture,
    patched_attributes,
)

MAIN_GUARDS = ("__name__ == '__main__'", "'__main__' == __name__")
FAILURE_CLASSES = {"AssertionError", "Exception", "BaseException"}
SETUP_FUNCTIONS = ("setup_function", "teardown_function", "setup_module", "teardown_module")
# Functions that change the state of a process, and the word by which a script is seen to use each.
STATE_FUNCTIONS = {
    ("random", "seed"): r"\bseed\b",
    ("numpy.random", "seed"): r"\b(?:np|numpy)\.random\.seed\b",
    ("sys", "setrecursionlimit"): r"\bsetrecursionlimit\b",
    ("os", "chdir"): r"\bchdir\b",
}


class Script(NamedTuple):
    """A test script as `sandboxed/script.py` runs it.

    Attributes:
        num_statements: Statements that are tests. Each is inside `with __statement__(number)`.
        functions: Test functions, which are run after the script unless it has called them.
        classes: Test classes.
        tested: The names of which a program must define at least one.
        helpers: Source of the imports and of the prompt's functions that the tests use. It runs in their process.
        replaced_builtins: Built-in names that mean the response's function.
        solution_modules: The module names under which the script imports the response.
        patched: Library attributes that the script replaces, as (owner, name).
        repeated_calls: The keys of STATE_FUNCTIONS that it uses.
        random_modules: Modules that are seeded before it runs.
    """

    code: CodeType
    num_statements: int
    functions: list[str]
    classes: list[str]
    needs_pytest: bool
    tested: set[str]
    helpers: list[str]
    replaced_builtins: set[str]
    solution_modules: set[str]
    patched: list[tuple[str, str]]
    repeated_calls: list[tuple[str, str]]
    random_modules: list[str]


class _Scope(NamedTuple):
    """The origin of the names that a script uses without defining them.

    Attributes:
        tested: The names that the response supplies, including `replaced_builtins`.
        ordinary_builtins: The built-ins that neither the prompt nor the entry point assigns to the response.
        imports: The import statements that the script lacks, by name.
        trusted_sources: The definitions that are taken from the prompt.
    """

    tested: set[str]
    solution_modules: set[str]
    replaced_builtins: set[str]
    ordinary_builtins: set[str]
    imports: dict[str, str]
    trusted_sources: list[str]


def prepare_script(source: str, entry_point: str, prompt: str, given: Given, has_scratch: bool) -> Script:
    """Raises BadTests if the script cannot tell a correct program from a wrong one."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # such as `is` with a literal
            return _prepare(source, entry_point, prompt, given, has_scratch)
    except (SyntaxError, RecursionError) as error:
        raise BadTests(f"its tests are not valid Python: {error}") from None


def _prepare(source: str, entry_point: str, prompt: str, given: Given, has_scratch: bool) -> Script:
    tree = parse(source)
    has_uncalled_check = _uncalled_check(tree)
    if has_uncalled_check and (entry_point := entry_point or next(reversed(given.functions), "")):
        source += f"\ncheck({entry_point})\n"  # as in HumanEval
        tree = parse(source)
    entry_name = re.sub(r"\W.*", "", entry_point)  # LeetCode datasets have `Solution().twoSum`
    scope = _resolve_names(tree, source, entry_name, prompt, given)
    check_supported(tree, scope.tested, has_scratch)

    _normalize(tree)
    _reject_nested_tests(tree)
    functions, classes = _find_tests(tree)
    check_discarded_calls(tree, _asserting_definitions(tree) - {function.name for function in functions})
    tested = scope.tested | names.mark_tested_builtins(tree, scope.ordinary_builtins, scope.tested, prompt)
    patched = patched_attributes(tree, scope.solution_modules)
    needs_pytest = _needs_pytest(tree, functions, classes, _uses_pytest(tree, scope))
    if not _has_assertion(tree):
        raise BadTests("its tests assert nothing")

    num_statements = _instrument(tree, functions, shares_names=not scope.solution_modules)
    num_tests = num_statements + len(functions) + len(classes)
    lacks_entry_point = has_uncalled_check and not entry_point
    if not tested or not num_tests or lacks_entry_point:
        advice = ": `check` needs an `entry_point`" if has_uncalled_check else ""
        raise BadTests(f"its tests never call the response{advice}")
    return Script(
        code=compile(ast.fix_missing_locations(tree), "test_solution.py", "exec", dont_inherit=True),
        num_statements=num_statements,
        functions=[function.name for function in functions],
        classes=[kind.name for kind in classes],
        needs_pytest=needs_pytest,
        tested=_expected_names(tree, tested, entry_name, imports_response=bool(scope.solution_modules)),
        helpers=[*scope.imports.values(), *scope.trusted_sources],
        replaced_builtins=scope.replaced_builtins,
        solution_modules=scope.solution_modules,
        patched=patched,
        repeated_calls=[function for function, word in STATE_FUNCTIONS.items() if re.search(word, source)],
        random_modules=random_modules(" ".join([source, *scope.trusted_sources])),
    )


def _resolve_names(tree: ast.Module, source: str, entry_name: str, prompt: str, given: Given) -> _Scope:
    """Decide for each undefined name whether Python, a library, the prompt or the response supplies it."""
    modules = names.solution_modules(tree, prompt)
    if re.search(r"""["']solution\.\w""", source):  # as in `patch("solution.f")`
        modules.add("solution")
    free = names.free_names(source)
    builtins = free & names.BUILTINS
    undefined = free - builtins
    replaced = {name for name in builtins if name == entry_name or names.is_asked_for(name, prompt)}
    imports = names.missing_imports(tree, undefined - {entry_name}, prompt)
    trusted = _trusted_definitions(given, entry_name)
    trusted_names = {name for statement, _ in trusted for name in names_bound(statement)}
    return _Scope(
        tested=(undefined - imports.keys() - trusted_names) | replaced | _imported_from(tree, modules),
        solution_modules=modules,
        replaced_builtins=replaced,
        ordinary_builtins=builtins - replaced,
        imports=imports,
        trusted_sources=[definition for _, definition in trusted],
    )


def _normalize(tree: ast.Module) -> None:
    """Rewrite a script in place so that each failed test raises, and no test runner is started."""
    tree.body = _without_main_guard(tree.body)
    _assert_comparisons(tree)
    _raise_swallowed_failures(tree)
    _RemoveRunners(tree).visit(tree)


def _expected_names(tree: ast.Module, tested: set[str], entry_name: str, imports_response: bool) -> set[str]:
    """Return the names of which a program must define at least one. They include `f` of `solution.f`."""
    if entry_name in tested:
        return {entry_name}
    if not imports_response:
        return tested
    attributes = [node for node in ast.walk(tree) if isinstance(node, ast.Attribute)]
    return tested | {node.attr for node in attributes if dotted(node.value) in tested}


def _uses_pytest(tree: ast.Module, scope: _Scope) -> bool:
    return "pytest" in scope.imports or any(module == "pytest" for module, _ in names.imported_modules(tree))


def _has_assertion(node: ast.AST) -> bool:
    return any(map(names.is_assertion, ast.walk(node)))


def _uncalled_check(tree: ast.Module) -> bool:
    functions = (statement for statement in tree.body if isinstance(statement, Function))
    has_check = any(function.name == "check" and len(parameters(function)) == 1 for function in functions)
    return has_check and "check" not in names_read(tree)


def _imported_from(tree: ast.Module, modules: set[str]) -> set[str]:
    """The names of the response that a script imports, in both programs."""
    imports = [node for module, node in names.imported_modules(tree) if module in modules]
    aliases = [
        alias for node in imports for alias in node.names if isinstance(node, ast.ImportFrom) or alias.name in modules
    ]
    return {name for alias in aliases for name in (alias.name, alias.asname) if name and name != "*"}


def _trusted_definitions(given: Given, entry_name: str) -> list[tuple[ast.stmt, str]]:
    """The prompt's modules, and with an entry point its other finished functions. The response cannot replace them."""
    trusted = []
    for statement, source in given.definitions:
        packages = [module.partition(".")[0] for module, _ in names.imported_modules(statement)]
        if isinstance(statement, Function):
            is_trusted = any(isinstance(node, ReturnOrYield) for node in ast.walk(statement))
        else:
            is_trusted = bool(packages and names_bound(statement)) and all(map(names.is_installed, packages))
        is_helper = isinstance(statement, ast.Import) or (entry_name and entry_name not in names_bound(statement))
        if is_trusted and is_helper:
            trusted.append((statement, source))
    return trusted


def _without_main_guard(statements: list[ast.stmt]) -> list[ast.stmt]:
    flat = []
    for statement in statements:
        is_guard = isinstance(statement, ast.If) and ast.unparse(statement.test) in MAIN_GUARDS
        flat += statement.body if is_guard and isinstance(statement, ast.If) else [statement]
    return flat


def _assert_comparisons(tree: ast.Module) -> None:
    """Read `add(2, 3) == 5` as an assertion: at the top level, and in a test function that asserts nothing."""
    functions = [
        node for node in ast.walk(tree) if isinstance(node, Function) and node.name.startswith(("test", "check"))
    ]
    bodies = [function.body for function in functions if not _has_assertion(function)]
    for body in (tree.body, *bodies):
        for number, statement in enumerate(body):
            match statement:
                case ast.Expr(ast.Compare() | ast.UnaryOp(op=ast.Not())) | ast.Return(ast.Compare()):
                    assert statement.value is not None
                    assertion = ast.copy_location(ast.Assert(statement.value), statement)
                    if isinstance(statement, ast.Expr) or not _is_used(body, tree):
                        body[number] = assertion


def _is_used(body: list[ast.stmt], tree: ast.Module) -> bool:
    """Whether the script refers to the function with this body."""
    name = next(node.name for node in ast.walk(tree) if isinstance(node, Function) and node.body is body)
    return any(last_name(node) == name for node in ast.walk(tree) if isinstance(node, ast.Name | ast.Attribute))


class _RemoveRunners(ast.NodeTransformer):
    """Replace `unittest.main()` and `pytest.main()`, and an exit with their result. We run the tests afterwards."""

    def __init__(self, tree: ast.Module):
        imports = [node for module, node in names.imported_modules(tree) if module in ("unittest", "pytest")]
        self.runners = {"unittest.main", "pytest.main"}
        for node in imports:
            for alias in node.names:
                name = alias.asname or alias.name
                self.runners |= (
                    {f"{name}.main"} if isinstance(node, ast.Import) else {name} if alias.name == "main" else set()
                )

    def visit_Expr(self, node: ast.Expr | ast.Raise) -> ast.stmt:
        is_runner = any(dotted(call.func) in self.runners for call in calls(node))
        return ast.copy_location(ast.Pass(), node) if is_runner else node

    visit_Raise = visit_Expr


def _find_tests(tree: ast.Module) -> tuple[list[Function], list[ast.ClassDef]]:
    """Return the test functions and the test classes. Raise BadTests for one that cannot be run."""
    used = names_read(tree)
    called = {dotted(call.func) for call in calls(tree)}
    functions = []
    classes = []
    classes_with_tests: set[str] = set()
    for statement in tree.body:
        if isinstance(statement, Function) and _is_test_function(statement, used):
            check_test_function(statement, tree)
            functions.append(statement)
        elif isinstance(statement, ast.ClassDef):
            inherits_tests = any(dotted(base) in classes_with_tests for base in statement.bases)
            if not (inherits_tests or _test_methods(statement)):
                continue
            classes_with_tests.add(statement.name)
            if _is_unittest(statement, tree) or not _is_mixin_or_helper(statement, used, called):
                _check_test_class(statement, tree)
                classes.append(statement)
    return functions, classes


def _is_test_function(function: Function, used: set[str]) -> bool:
    """Return whether a test runner would run a function, or it has assertions and nothing calls it."""
    if is_fixture(function) or function.name in SETUP_FUNCTIONS:
        return False
    is_unused = function.name not in used
    is_self_contained = _has_assertion(function) and not parameters(function)
    if function.name.startswith("test"):
        return is_unused or is_self_contained
    return is_unused and is_self_contained


def _is_mixin_or_helper(kind: ast.ClassDef, used: set[str], called: set[str]) -> bool:
    """Return whether a class with test methods only serves other tests."""
    is_mixin = kind.name in used and not kind.name.startswith("Test")
    is_helper = kind.name in called and (_has_init(kind) or not _has_assertion(kind))
    return is_mixin or is_helper


def _check_test_class(kind: ast.ClassDef, tree: ast.Module) -> None:
    """Raise BadTests if a test runner would skip the class or the body of one of its tests."""
    if _has_init(kind) and not _is_unittest(kind, tree):
        raise BadTests(f"its test class {kind.name} has an __init__, so pytest would not run it")
    hierarchy = _with_ancestors(kind, tree)
    is_synchronous = _is_synchronous_unittest(hierarchy)
    methods = {method.name: method for owner in reversed(hierarchy) for method in _test_methods(owner)}
    for method in methods.values():
        if is_synchronous and isinstance(method, ast.AsyncFunctionDef) and not method.decorator_list:
            raise BadTests(f"nothing awaits its test {method.name}; use IsolatedAsyncioTestCase")
        is_called = any(last_name(call) == method.name for call in calls(tree))
        # The parameters of an inherited test may come from a decorator of its own class.
        if not is_called and (method in kind.body or is_generator(method)):
            check_test_function(method, tree)


def _test_methods(kind: ast.ClassDef) -> list[Function]:
    methods = [node for node in kind.body if isinstance(node, Function)]
    return [method for method in methods if method.name.startswith("test") or method.name == "runTest"]


def _has_init(kind: ast.ClassDef) -> bool:
    return any(isinstance(node, Function) and node.name == "__init__" for node in kind.body)


def _reject_nested_tests(tree: ast.Module) -> None:
    """Raise BadTests for a test inside a function, a statement or an inner class, unless the script refers to it."""
    used = names_read(tree)
    methods = {id(each) for node in ast.walk(tree) if isinstance(node, ast.ClassDef) for each in node.body}
    for node in ast.walk(tree):
        if not isinstance(node, Definition) or node in tree.body or node.name in used:
            continue
        is_method = isinstance(node, Function) and id(node) in methods
        if node.name.lower().startswith("test") and not is_method and _has_assertion(node):
            raise BadTests(f"nothing runs its test {node.name}, which is not at the top level")


def _with_ancestors(kind: ast.ClassDef, tree: ast.Module) -> list[ast.ClassDef]:
    """Return a class and the script's classes that it inherits from, each before its own bases."""
    earlier = [node for node in tree.body if isinstance(node, ast.ClassDef) and node.lineno < kind.lineno]
    own_bases = [node for base in kind.bases for node in earlier if node.name == last_name(base)]
    hierarchy = [kind]
    for base in own_bases:
        inherited = _with_ancestors(base, tree)
        hierarchy = [node for node in hierarchy if node not in inherited] + inherited
    return hierarchy


def _base_names(hierarchy: list[ast.ClassDef]) -> set[str]:
    return {last_name(base) for kind in hierarchy for base in kind.bases}


def _is_unittest(kind: ast.ClassDef, tree: ast.Module) -> bool:
    return any(name.endswith("TestCase") for name in _base_names(_with_ancestors(kind, tree)))


def _is_synchronous_unittest(hierarchy: list[ast.ClassDef]) -> bool:
    bases = _base_names(hierarchy)
    return "TestCase" in bases and "IsolatedAsyncioTestCase" not in bases


def _needs_pytest(tree: ast.Module, functions: list[Function], classes: list[ast.ClassDef], uses_pytest: bool) -> bool:
    """Plain functions and unittest classes run without it, which is several times faster."""
    has_setup = any(isinstance(node, Function) and node.name in SETUP_FUNCTIONS for node in tree.body)
    has_marks = uses_pytest and any(last_name(node) in ("mark", "fixture") for node in ast.walk(tree))
    has_arguments = any(parameters(function) or function.decorator_list for function in functions)
    return has_setup or has_marks or has_arguments or not all(_is_unittest(kind, tree) for kind in classes)


def _instrument(tree: ast.Module, functions: list[Function], shares_names: bool) -> int:
    """Insert the calls of `sandboxed.script.Results`. Returns the number of statements that are tests."""
    reporting = {function.name for function in functions if not parameters(function) and not function.decorator_list}
    asserting = _asserting_definitions(tree) - reporting
    check = _split_check(tree)
    count = 0

    def wrap(statements: list[ast.stmt]) -> list[ast.stmt]:
        nonlocal count
        wrapped = []
        for statement in statements:
            calls_test = any(last_name(call) in asserting for call in calls(statement))
            is_test = calls_test or _has_assertion(statement)
            if is_test and names_read(statement) and not isinstance(statement, Definition):  # not `assert True`
                wrapped.append(_inside("__statement__", count, [statement]))
                count += 1
            elif isinstance(statement, ast.Expr) and ast.unparse(statement) in {f"{name}()" for name in reporting}:
                # The function records its failure, and the other tests still earn partial credit.
                wrapped.append(ast.Try([statement], [ast.ExceptHandler(body=[ast.Pass()])], [], []))
            else:
                wrapped.append(statement)
        return wrapped

    if check:
        asserting.discard(check.name)
        check.body = wrap(check.body)
    for function in functions:
        if function.name in reporting:
            function.body = [_inside("__function__", function.name, function.body)]
    body = []
    for statement in wrap(tree.body):
        body.append(statement)
        if shares_names and _is_shared(statement):
            body += [ast.Expr(_call("__provide__", name)) for name in sorted(names_bound(statement))]
    tree.body = body
    return count


def _asserting_definitions(tree: ast.Module) -> set[str]:
    """The functions of the script that contain an assertion or call one that does."""
    functions = [node for node in ast.walk(tree) if isinstance(node, Function)]
    found = {function.name for function in functions if _has_assertion(function)}
    while more := {each.name for each in functions if found & set(map(last_name, calls(each)))} - found:
        found |= more
    return found


def _split_check(tree: ast.Module) -> Function | None:
    """HumanEval's `check`, if the script calls it once at its top level. Each of its statements is a test."""
    uses = [node for node in ast.walk(tree) if isinstance(node, ast.Name) and node.id == "check"]
    direct = [each for each in tree.body if isinstance(each, ast.Expr) and last_name(each.value) == "check"]
    for statement in tree.body:
        if isinstance(statement, ast.FunctionDef) and statement.name == "check" and len(uses) == len(direct) == 1:
            return None if any(isinstance(each, ast.Return) for each in ast.walk(statement)) else statement
    return None


def _raise_swallowed_failures(tree: ast.Module) -> None:
    """Make `try: assert ... except AssertionError: print("failed")` fail."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Try) and any(isinstance(each, ast.Assert) for each in node.body):
            expects_error = any(
                isinstance(each, ast.Assert) and isinstance(each.test, ast.Constant) for each in node.body
            )
            for handler in node.handlers:
                only_prints = all(
                    isinstance(each, ast.Expr) and last_name(each.value) == "print" for each in handler.body
                )
                catches_failure = handler.type is None or names_read(handler.type) & FAILURE_CLASSES
                if only_prints and catches_failure and not expects_error:
                    handler.body.append(ast.Raise())


def _is_shared(statement: ast.stmt) -> bool:
    """Whether the response may use it: an import, or a class that only holds data, such as `ListNode`."""
    if isinstance(statement, ast.ClassDef):
        methods = [node.name for node in statement.body if isinstance(node, Function)]
        return all(name.startswith("__") and name != "__call__" for name in methods)
    is_future = isinstance(statement, ast.ImportFrom) and statement.module == "__future__"
    return isinstance(statement, ast.Import | ast.ImportFrom) and not is_future


def _call(function: str, argument: int | str) -> ast.Call:
    return ast.Call(ast.Name(function, ast.Load()), [ast.Constant(argument)], [])


def _inside(context: str, argument: int | str, body: list[ast.stmt]) -> ast.stmt:
    return ast.copy_location(ast.With([ast.withitem(_call(context, argument))], body), body[0])
