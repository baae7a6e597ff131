"""Give all ranks the prompts that rank 0 has read. The ranks of a node map the same file."""

from __future__ import annotations

import io
import pickle
import secrets
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

from rlhf_cli.common.presence import entries
from rlhf_cli.data.prepare.prompts import cached_table
from rlhf_cli.data.prompts.mapped import MappedFile, ScratchFile
from rlhf_cli.data.prompts.sequence import LazyPrompts
from rlhf_cli.data.prompts.table import StoredPrompts
from rlhf_cli.distributed.ranks import Ranks, any_rank, barrier, broadcast_object, from_main, gather_objects, long_work

TRANSFER_PREFIX = ".prompts-"  # of the file in the run directory that other nodes copy


def prompts_from_main[T](make: Callable[[], T], ranks: Ranks, run_dir: Path) -> T:
    """`from_main` for a value that contains prompts, of which only the row numbers are sent. All ranks call it."""
    own: list[StoredPrompts] = []

    class Sender(pickle.Pickler):
        def persistent_id(self, value: Any) -> Any:
            if not (isinstance(value, LazyPrompts) and isinstance(value.table, StoredPrompts)):
                return None
            if value.table not in own:
                own.append(value.table)
            return own.index(value.table), value.row_numbers

    class Receiver(pickle.Unpickler):
        def persistent_load(self, reference: Any) -> LazyPrompts:
            number, row_numbers = reference
            return LazyPrompts(tables[number], row_numbers)

    def make_message() -> tuple[bytes, int]:
        message = io.BytesIO()
        Sender(message).dump(make())
        return message.getvalue(), len(own)

    message, num_tables = from_main(make_message)
    tables = [_share(own[number] if own else None, ranks, run_dir) for number in range(num_tables)]
    return cast(T, Receiver(io.BytesIO(message)).load())


def _share(table: StoredPrompts | None, ranks: Ranks, run_dir: Path) -> StoredPrompts:
    """Open rank 0's table on the first rank of each node, from its cache or as a copy, and then on the others."""
    entry = broadcast_object(table.entry if table else None)
    is_first = ranks.local_rank == 0
    with long_work():
        if is_first and table is None and entry is not None and (cached := cached_table(entry)):
            table, _ = cached
    needs_copy = is_first and table is None
    if any_rank(needs_copy):
        try:
            transfer = from_main(lambda: _write_transfer(cast(StoredPrompts, table), run_dir))
            with long_work():
                if needs_copy:  # on a network file system, a map would not outlive the file's deletion
                    copy = ScratchFile()
                    copy.append_file(transfer)
                    table = StoredPrompts(copy.mapped())
        finally:
            # Also those of a killed start.
            for path in entries(run_dir, f"{TRANSFER_PREFIX}*") if ranks.is_main else ():
                path.unlink()
    paths = gather_objects(table.file.path if table else Path())
    table = table or StoredPrompts(MappedFile(paths[ranks.rank - ranks.local_rank]))
    barrier()  # a path is valid only while its owner keeps the file open
    return table


def _write_transfer(table: StoredPrompts, run_dir: Path) -> Path:
    """The name is new each time, since a network file system may remember an earlier file."""
    return shutil.copyfile(table.file.path, run_dir / f"{TRANSFER_PREFIX}{secrets.token_hex(8)}")
