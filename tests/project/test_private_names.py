"""Each library's private names and patches are in one place, beside tests that fail when the library changes."""

import ast
import re
import sys
from collections.abc import Iterator

from tests.support import ROOT

PLACES = ("rlhf_cli/models/internals/", "rlhf_cli/config/hydra_internals.py")
# What other files and folders may use. A new entry needs a test that fails when the library changes it.
PERMITTED = {
    "rlhf_cli/ops/": "_dynamo",
    "rlhf_cli/distributed/ranks.py": "_get_default_store default_pg_timeout default_pg_nccl_timeout",
    # DeepSpeed
    "rlhf_cli/distributed/": """
        __compatible_ops__ compile pynvml
        _clean_inflight_param_registry _global_grad_norm _hp_mapping _link_all_hp_params
        _prefetch_bucket_sz _max_reuse_distance_in_numel _max_available_parameters_in_numel
        _DeepSpeedZeRoOffload__allgather_stream _DeepSpeedZeRoOffload__inflight_param_registry
        _DeepSpeedZeroOptimizer_Stage3__param_id_to_grad_partition""",
    "rlhf_cli/data/images.py": "MAX_IMAGE_PIXELS",
    "rlhf_cli/data/read/workbooks.py": "_get_source",
    "rlhf_cli/reward/math/": """
        _Latex2Sympy convert_postfix_list sympy_numeric_eq sympy_solve_and_compare _unsorted_args""",
    "rlhf_cli/reward/code/sandboxed/": "_obj _testMethodName sys.modules",
    "rlhf_cli/common/user_code/": "sys.modules _current_frames",
    "rlhf_cli/launch/exiting.py": "_run_exitfuncs",
    "rlhf_cli/common/hidden_package.py": "sys.modules",
    # Our own, which another file defines.
    "rlhf_cli/api/": "_composed",
    "rlhf_cli/options/schema/": "_assignments _is_frozen",
}
DOCUMENTED = {"_asdict", "_exit", "_field_defaults", "_fields", "_getframe", "_make", "_replace", "_thread"}  # Python's
PRIVATE = re.compile(r"_[A-Za-z]\w*(?<!__)")
SKIPPED = (ast.expr_context, ast.Constant)  # half of all nodes
SELF = ("self", "cls", "super()")


def definitions(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.Name(id=name, ctx=ast.Store()):
                yield name
            case ast.Attribute(value=ast.Name(id="self" | "cls"), attr=name, ctx=ast.Store()):
                yield name


def library_imports(nodes: list[ast.AST]) -> Iterator[tuple[str, str]]:
    """Yield each dotted name that a file imports from a library, and what the file calls it."""
    for node in nodes:
        for alias in node.names if isinstance(node, ast.Import | ast.ImportFrom) else ():
            dotted = f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
            if dotted.partition(".")[0] not in {"rlhf_cli", *sys.stdlib_module_names}:
                yield dotted, alias.asname or alias.name.partition(".")[0]


def private_names(nodes: list[ast.AST], inherited: set[str]) -> set[str]:
    """The private names that a file uses and does not define. inherited: those that our base classes may have."""
    names = {part for dotted, _ in library_imports(nodes) for part in dotted.split(".")}
    for node in nodes:
        match node:
            case ast.Attribute(value=owner, attr=name) if name not in inherited or ast.unparse(owner) not in SELF:
                names.add(name)
            case ast.Call(func=ast.Name(id="getattr" | "hasattr" | "setattr"), args=[_, ast.Constant(value=name), *_]):
                names.add(name)
            case ast.keyword(arg=str(name)):
                names.add(name)
    return set(filter(PRIVATE.fullmatch, names)) - set(definitions(nodes)) - DOCUMENTED


def patches(nodes: list[ast.AST]) -> Iterator[str]:
    """Yield what a file changes in the modules, classes and registries that it imports from libraries."""
    imported = {name for _, name in library_imports(nodes)}
    for node in nodes:
        match node:
            case ast.Subscript(value=owner, ctx=ast.Store()) if ast.unparse(owner) == "sys.modules":
                yield "sys.modules"
            case (
                ast.Attribute(value=owner, attr=name, ctx=ast.Store())
                | ast.Attribute(value=owner, attr="register" | "register_new_resolver" as name)
                | ast.Subscript(value=ast.Attribute(attr=name) | ast.Name(id=name) as owner, ctx=ast.Store())
                | ast.Call(func=ast.Name(id="setattr" as name), args=[owner, *_])
            ) if ast.unparse(owner).partition(".")[0] in imported:
                yield name


def test_private_names_and_patches_are_in_their_librarys_place():
    files = {}
    for path in (ROOT / "rlhf_cli").rglob("*.py"):
        tree = ast.parse(path.read_text(encoding="utf-8"))
        files[path.relative_to(ROOT).as_posix()] = [node for node in ast.walk(tree) if not isinstance(node, SKIPPED)]
    inherited = {name for nodes in files.values() for name in definitions(nodes)}
    permitted = {(place, name) for place, names in PERMITTED.items() for name in names.split()}
    used = set()
    misplaced = []
    for path, nodes in files.items():
        for name in () if path.startswith(PLACES) else {*private_names(nodes, inherited), *patches(nodes)}:
            entries = {(place, name) for place in PERMITTED if path.startswith(place)} & permitted
            used |= entries
            if not entries:
                misplaced.append(f"{path}: {name}")
    assert not misplaced, f"move these to one of {PLACES}"
    assert used == permitted, "remove unused entries from PERMITTED"
