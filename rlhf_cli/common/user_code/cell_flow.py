"""Follow one column of a table through the user's source code, from a function into everything that it calls.

Each variable and expression has the set of things that it may hold, and the sets grow until none changes. The order of
statements is ignored, and a container stands for its items. Attributes and the globals of all files share one
namespace, so `helpers.check` and `self.check` both mean every definition named `check`.
"""

from __future__ import annotations

import ast
import builtins
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from rlhf_cli.common.user_code.imports import FILE_LOADERS, IMPORTERS

Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
Comprehension = ast.ListComp | ast.SetComp | ast.GeneratorExp | ast.DictComp
Contents = set[Any]  # the four marks below, and the nodes of functions and classes

CELL = "cell"
ROW = "row"  # a mapping that has the column
TEXT = "text"  # the string "true" or "false", or a variable that is compared with one
READER = "reader"  # a library that reads exact types, or one of its arrays

ENVIRONMENTS = "environments"  # their attributes may hold cells
CONVERSIONS = {"bool", "int", "float", "len", "str", "repr", "sum", "any", "all", "isinstance"}
INSERTIONS = {"append", "extend", "insert", "add", "update", "setdefault", "put"}
APPLICATIONS = {"map", "imap", "submit", "to_thread"}  # they call their first argument with the others


class Flow:
    """The contents of the variables in the code that is reached.

    Args:
        is_reader: Tells whether an imported name or a module is a READER.
    """

    def __init__(self, modules: Iterable[ast.Module], column: str, is_reader: Callable[[str], bool]):
        self.contents: defaultdict[Any, Contents] = defaultdict(set, {column: {CELL}, "dumps": {READER}})
        self._column = column
        self._carriers = (column, ENVIRONMENTS)
        self._is_reader = is_reader
        self._variables: dict[ast.AST, Any] = {}  # a name, or (scope, name)
        self._bodies: defaultdict[Function | None, list[ast.AST]] = defaultdict(list)  # None: run on import
        self._reached: set[Function | None] = {None}
        self._callbacks: set[Function] = set()  # a library has them, and may shift their arguments
        self._has_callees = False  # only then is a call without a known definition taken for a library's
        self._defined = set(vars(builtins))  # any other name comes from `import *`
        for module in modules:
            self._index(module, None, {})
        self._constants = _constants(self._variables)
        self._members = {member for node in self._variables if isinstance(node, ast.ClassDef) for member in node.body}

    def follow(self, entry: Function, others: Iterable[Function]) -> list[ast.AST]:
        """Pass the column to `entry`, call `others` without it, and return all nodes that are reached."""
        self._reached.update(others)
        self._propagate(entry)
        self._has_callees = True
        self._propagate(entry)
        return [node for owner in self._reached for node in self._bodies[owner]]

    def _propagate(self, entry: Function) -> None:
        before = -1
        while before != (size := sum(map(len, (*self.contents.values(), self._reached, self._callbacks)))):
            before = size
            for function in _functions({entry} | self.contents[entry]):  # with the wrappers of its decorators
                self._pass_row(function)
            for owner in [owner for owner in self._bodies if owner in self._reached]:  # the same order on all ranks
                for node in self._bodies[owner]:
                    self.contents[node].update(self._evaluate(node))
                    self._execute(node, owner)

    def of(self, *keys: Any) -> Contents:
        """Return the joint contents of nodes or variables."""
        return set().union(*(self.contents[key] for key in keys))

    def _index(self, node: ast.AST, owner: Function | None, names: dict[str, Any]) -> None:
        """Resolve each name to its variable, and list each function's nodes, operands first."""
        if isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'":
            return
        name = getattr(node, "id", None) or getattr(node, "arg", None) or getattr(node, "name", None) or ""
        self._variables[node] = names.get(name, name)
        if isinstance(node, ast.alias):
            self._defined.add(node.asname or node.name.partition(".")[0])
        elif isinstance(node, ast.stmt) or isinstance(getattr(node, "ctx", None), ast.Store):
            self._defined.add(name)
        if isinstance(node, Function | Comprehension):
            inner = names | {local: (node, local) for local in _local_names(node)}
        else:
            inner = names
        for child in ast.iter_child_nodes(node):
            if isinstance(node, Function) and child not in getattr(node, "decorator_list", ()):
                self._index(child, node, inner)
            else:
                self._index(child, owner, inner)
        if isinstance(node, Comprehension):  # its first iterable belongs to the outer scope
            self._index(node.generators[0].iter, owner, names)
        self._bodies[owner].append(node)

    def _evaluate(self, node: ast.AST) -> Contents:
        match node:
            case ast.Name(id=name):
                is_defined = name in self._defined or self._variables[node] != name
                return self.of(self._variables[node] if is_defined else "*")
            case ast.Constant(value=str(text)) if text.lower() in ("true", "false"):
                return {TEXT}
            case ast.Attribute(value=value, attr="items" | "values" as name) if ROW in self.of(value):
                return self.of(name) | self._any_item(value)
            case ast.Attribute(value=value, attr=name):
                properties = filter(_is_property, _functions(self.of(name)))
                results = [self._invoke(function, [], [], value) for function in properties]
                return self.of(name).union(self.of(value) & {CELL, ROW, TEXT, READER}, *results)
            case ast.Subscript(value=value, slice=key):
                return self._item(value, key)
            case ast.Call():
                return self._call(node)
            case ast.Lambda(body=body):
                self.contents[node, "return"] |= self.of(body)
                return {node}
            case ast.IfExp(body=body, orelse=other):
                return self.of(body, other)
            case ast.Compare() | ast.JoinedStr() | ast.UnaryOp():
                return self.of(*ast.iter_child_nodes(node)) & {READER}
            case ast.expr() | ast.keyword():
                return self.of(*ast.iter_child_nodes(node))
        return set()

    def _execute(self, node: ast.AST, owner: Function | None) -> None:
        match node:
            case ast.Assign(targets=targets, value=value):
                for target in targets:
                    self._unpack(target, value)
            case ast.AnnAssign() | ast.AugAssign() | ast.NamedExpr():
                self._store(node.target, self.of(node.value))
            case ast.For() | ast.AsyncFor() | ast.comprehension():
                self._unpack(node.target, node.iter)
            case ast.Return() | ast.Yield() | ast.YieldFrom():
                self.contents[owner, "return"] |= self.of(node.value)
            case ast.Compare(left=left, comparators=others):
                for operand in (left, *others):
                    self._store(operand, self.of(left, *others) & {TEXT})
            case ast.arguments():
                parameters = reversed([*node.posonlyargs, *node.args, *node.kwonlyargs])
                for parameter, default in zip(parameters, reversed([*node.defaults, *node.kw_defaults]), strict=False):
                    self._store(parameter, self.of(default))
            case ast.Import() | ast.ImportFrom():
                self._import(node)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                self.contents[node] |= {node} | self.of(*getattr(node, "bases", ()))
                for decorator in _functions(self.of(*node.decorator_list)):
                    self.contents[node] |= self._invoke(decorator, [node], [], None)
                self.contents[self._variables[node]] |= self.of(node)

    def _import(self, node: ast.Import | ast.ImportFrom) -> None:
        for alias in node.names:
            name = alias.name.partition(".")[0]
            package = (getattr(node, "module", None) or name).partition(".")[0]
            self.contents[alias.asname or name] |= {READER} if self._is_reader(package) else self.of(name)

    def _item(self, container: ast.AST, key: ast.AST) -> Contents:
        if isinstance(key, ast.Name):
            key = self._constants.get(self._variables[key], key)
        if isinstance(key, ast.Constant) and isinstance(key.value, str):
            return self.of(container) - {ROW} | ({CELL} if key.value in self._carriers else set())
        return self.of(container) if isinstance(key, ast.Constant) else self._any_item(container)

    def _any_item(self, container: ast.AST) -> Contents:
        contents = self.of(container)
        return contents | {CELL} if ROW in contents else contents

    def _unpack(self, target: ast.AST, value: ast.AST) -> None:
        """Assign a value, and keep apart the columns of a `zip`."""
        match target, value:
            case ast.Tuple(elts=[_, item]), ast.Call(func=ast.Name(id="enumerate"), args=[items, *_]):
                self._unpack(item, items)
            case ast.Tuple(elts=names), ast.Call(func=ast.Name(id="zip"), args=parts) if len(names) == len(parts):
                self._unpack(target, ast.Tuple(parts))
            case ast.Tuple(elts=names), ast.Tuple(elts=parts) if len(names) == len(parts):
                for name, part in zip(names, parts, strict=True):
                    self._unpack(name, part)
            case _:
                self._store(target, self.of(value))

    def _store(self, target: ast.AST | None, contents: Contents, in_place: bool = False) -> None:
        match target:
            case ast.Name() | ast.arg():
                self.contents[self._variables[target]] |= contents
                if in_place:
                    self.contents[self._variables[target], "inserted"] |= contents
            case ast.Attribute(attr=name):
                self.contents[name] |= contents
            case ast.Subscript(value=value) | ast.Starred(value=value) | ast.Call(func=ast.Attribute(value=value)):
                self._store(value, contents, in_place=True)
            case ast.Tuple(elts=items) | ast.List(elts=items):
                for item in items:
                    self._store(item, contents)

    def _call(self, node: ast.Call) -> Contents:
        callee, args = callee_and_args(node)
        name = _last_name(callee)
        receiver = callee.value if isinstance(callee, ast.Attribute) else None
        given = self.of(*args, *node.keywords)
        if name in CONVERSIONS and receiver is None:
            return given & {TEXT}
        if name in INSERTIONS:
            self._store(receiver, given, in_place=True)
        functions = _functions(self.of(callee))
        result = set().union(*(self._invoke(function, args, node.keywords, receiver) for function in functions))
        if receiver is not None and name in ("get", "pop") and args:
            return result | self._item(receiver, args[0]) | self.of(*args[1:])
        is_function = functions and self.of(callee).issuperset(functions)  # an instance holds its class's arguments
        if is_function or not self._has_callees:
            return result
        for function in filter(given.__contains__, _functions(given)):
            self._callbacks.add(function)
            result |= self._invoke(function, args, node.keywords, None)
        return result | given | self.of(callee, receiver) | self._looked_up(name, args)

    def _looked_up(self, function: str, args: list[ast.expr]) -> Contents:
        """Return what a call may find by its name."""
        match function, args:
            case "getattr", [_, ast.Constant(value=name), *_]:
                return self.of(name)
            case "getattr" | "globals" | "eval", _:
                return set(self._bodies) - {None}
        return {READER} if function in (*IMPORTERS, *FILE_LOADERS) else set()

    def _invoke(
        self, function: Function, args: list[Any], keywords: list[ast.keyword], receiver: ast.AST | None
    ) -> Contents:
        self._reached.add(function)
        parameters = _parameters(function)
        if parameters and self._takes_receiver(function):
            self._store(parameters.pop(0), self.of(receiver))
        is_shifted = function in self._callbacks or any(isinstance(arg, ast.Starred) for arg in args)
        for index, arg in enumerate(args):
            for parameter in parameters if is_shifted else parameters[index : index + 1] or parameters:
                self._store(parameter, self.of(arg))
                self._store(arg, self.of((self._variables[parameter], "inserted")), in_place=True)
        for keyword in keywords:
            if keyword.arg is None and self.of(keyword) & {CELL, ROW} == {ROW}:
                self._pass_row(function)
                continue
            for parameter in [each for each in parameters if each.arg == keyword.arg] or parameters:
                self._store(parameter, self.of(keyword))
        return self.of((function, "return"))

    def _takes_receiver(self, function: Function) -> bool:
        is_static = "staticmethod" in map(_last_name, getattr(function, "decorator_list", ()))
        is_method = function in self._members and not is_static
        first = _parameters(function)[0]
        return first.arg in ("self", "cls") or (is_method and first is not function.args.vararg)

    def _pass_row(self, function: Function) -> None:
        """Pass the column by name, else in **kwargs, else in any parameter, as for an agent or OpenRLHF's labels."""
        self._reached.add(function)
        parameters = _parameters(function)
        named = [parameter for parameter in parameters if parameter.arg in self._carriers]
        if parameters and parameters[0].arg == "queries":
            named += parameters[2:3]
        for parameter in named:
            self._store(parameter, {CELL})
        if any(parameter.arg == self._column for parameter in named):
            return
        for holder in [function.args.kwarg] if named or function.args.kwarg else parameters:
            self._store(holder, {ROW})


def callee_and_args(call: ast.Call) -> tuple[ast.expr, list[ast.expr]]:
    """Read `map(f, x)` as `f(x)`."""
    if _last_name(call.func) in APPLICATIONS and len(call.args) > 1:
        return call.args[0], call.args[1:]
    return call.func, call.args


def _constants(variables: dict[ast.AST, Any]) -> dict[Any, ast.AST]:
    """Return the value of each variable that is bound only once, by an assignment."""
    bound = [node for node in variables if isinstance(getattr(node, "ctx", node), ast.Store | ast.arg)]
    counts = Counter(variables[node] for node in bound)
    values = {variables[node.targets[0]]: node.value for node in variables if isinstance(node, ast.Assign)}
    return {variable: value for variable, value in values.items() if counts[variable] == 1}


def _last_name(node: ast.AST) -> str:
    return str(getattr(node, "attr", getattr(node, "id", "")))


def _is_property(function: Function) -> bool:
    return any(_last_name(decorator).endswith("property") for decorator in getattr(function, "decorator_list", ()))


def _functions(contents: Contents) -> list[Function]:
    """Return what a call may run. For a class or its instance, these are the special methods."""
    members = [member for item in contents if isinstance(item, ast.ClassDef) for member in item.body]
    special = [member for member in members if getattr(member, "name", "").endswith("__")]
    functions = [item for item in (*contents, *special) if isinstance(item, Function)]
    return sorted(functions, key=lambda function: (function.lineno, function.col_offset))


def _parameters(function: Function) -> list[ast.arg]:
    return [child for child in ast.iter_child_nodes(function.args) if isinstance(child, ast.arg)]


def _local_names(scope: ast.AST) -> set[str]:
    nodes = list(_nodes_in(scope))
    names = {node.arg for node in nodes if isinstance(node, ast.arg)}
    names |= {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    return names - {name for node in nodes if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}


def _nodes_in(scope: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(scope):
        if not isinstance(child, Function | Comprehension):
            yield child
            yield from _nodes_in(child)
