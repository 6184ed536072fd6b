"""Checks the module structure of the replication layer: tests/lint/structure.py FILE...

The files are all Rust sources of the crates in PARTS. They must be formatted with rustfmt.
"""

import graphlib
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

# By crate, the types that must keep their state private.
PARTS = {"shards": ["Replica", "Leader", "Forwarder"], "replication": ["Peers", "Groups", "Membership"]}
# A reader must be able to keep a type's state, and the code that changes it, in mind.
MAX_FIELDS = 20
MAX_IMPL_FILES = 3
# These modules of `shards` reach the runtime, the clock and other nodes only through their arguments.
STATE_MACHINES = ["forwarder", "leader"]
IO_NAMES = re.compile(r"\b(?:tokio|clock::|Instant|Shards|ShardContext|replication::)")

# The code of each file, by its module path. The crate root has the empty path.
Sources = dict[tuple[str, ...], str]


def read_crate(crate: str, files: list[Path]) -> Sources:
    """Reads the sources without tests, comments and string literals."""
    root, sources = Path("crates", crate, "src"), {}
    for file in files:
        if file.is_relative_to(root) and file.stem not in ("tests", "test_support"):
            code = re.sub(r"""//[^\n]*|'\\?"'|"(?:[^"\\]|\\.)*\"""", "", file.read_text(), flags=re.S)
            path = tuple(part for part in file.relative_to(root).with_suffix("").parts if part not in ("mod", "lib"))
            sources[path] = re.sub(r"^#\[cfg\(test\)\]\nmod \w+ \{.*?^\}", "", code, flags=re.S | re.M)
    return sources


def root_names(code: str, depth: int) -> Iterator[str]:
    """Yields the items of the crate root that a module at this depth names."""
    for match in re.finditer(rf"\b(?:crate::|(?:super::){{{depth}}})(\w+|\*|\{{[^;]*)", code):
        names = match[1].removeprefix("{")
        while (flatter := re.sub(r"\{[^{}]*\}", "", names)) != names:
            names = flatter
        yield from re.findall(r"(?:^|,)\s*(\w+|\*)", names)


def check_cycles(sources: Sources) -> Iterator[str]:
    owners = {path[0]: path[0] for path in sources if path}
    for module, names in re.findall(r"\buse (?:self::|crate::)?(\w+)::([^;]*)", sources[()]):
        owners |= dict.fromkeys(re.findall(r"(\w+)\s*(?:[,}]|$)", names), module)
    imports: dict[str, set[str]] = defaultdict(set)
    for path, code in sources.items():
        if path:
            used = set(root_names(code, len(path)))
            imports[path[0]] |= {owner for name, owner in owners.items() if used & {name, "*"}} - {path[0]}
    try:
        graphlib.TopologicalSorter(imports).prepare()
    except graphlib.CycleError as error:
        yield "import cycle: " + " -> ".join(reversed(error.args[1]))


def check_impl_files(sources: Sources) -> Iterator[str]:
    modules: dict[str, set[str]] = defaultdict(set)
    for path, code in sources.items():
        for name in re.findall(r"^impl(?:<.*?>)? (?:[^{]*?\sfor )?&?(?:\w+::)*(\w+)", code, flags=re.M):
            modules[name].add("::".join(path))
    for name, found in modules.items():
        if len(found) > MAX_IMPL_FILES:
            yield f"{name} has impl blocks in more than {MAX_IMPL_FILES} files: {', '.join(sorted(found))}"


def check_fields(sources: Sources, names: list[str]) -> Iterator[str]:
    for name in names:
        bodies = re.findall(rf"\bstruct {name}\b[^;{{]*\{{(.*?)^\}}", "\n".join(sources.values()), flags=re.S | re.M)
        if not bodies:
            yield f"struct {name} was not found"
        for body in bodies:
            fields = re.findall(r"^    (pub\b.*? )?(\w+):\s", body, flags=re.M)
            if len(fields) > MAX_FIELDS:
                yield f"{name} has {len(fields)} fields; the limit is {MAX_FIELDS}"
            if public := [field for visibility, field in fields if visibility]:
                yield f"{name} has fields that are not private: {', '.join(public)}"


def check_state_machines(sources: Sources) -> Iterator[str]:
    for path, code in sources.items():
        if path and path[0] in STATE_MACHINES and (match := IO_NAMES.search(code)):
            yield f"the state machine {'::'.join(path)} uses {match[0]}"


def main() -> None:
    problems = []
    for crate, names in PARTS.items():
        sources = read_crate(crate, [Path(file) for file in sys.argv[1:]])
        checks = check_cycles(sources), check_impl_files(sources), check_fields(sources, names)
        problems += [f"crates/{crate}: {it}" for check in (*checks, check_state_machines(sources)) for it in check]
    sys.exit("\n".join(problems) or None)


if __name__ == "__main__":
    main()
