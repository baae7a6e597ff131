#!/usr/bin/env python3
"""The CPU time and memory of reading awkwardly stored tables, against plain ones.

    python scripts/benchmarks/readers.py

Times are the least of three passes that read and parse all rows. The Parquet file repeats a value of 33 MiB in 300
rows, and is read in a process whose data segment is limited to 1 GB. The exit code is 1 unless its row is rejected.
"""

from __future__ import annotations

import argparse
import multiprocessing
import resource
import sys
import tempfile
import time
import timeit
from pathlib import Path

import openpyxl
import pyarrow
import pyarrow.parquet

from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.rows import RowError
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import SourceConfig

MEMORY_BYTES = 10**9


def main() -> int:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        compare("1,500 CSV files against 150", csv_folder(work, 1500), csv_folder(work, 150))
        compare("a formatted cell in column XFD against C", workbook(work, "XFD1"), workbook(work, "C1"))
        process = multiprocessing.get_context("spawn").Process(target=read_capped, args=[repeated_value(work)])
        process.start()
        process.join()
    return int(process.exitcode != 0)


def read(path: Path) -> int:
    data = SourceConfig(path=str(path))
    return sum(1 for _ in parsed_rows(data, open_sources(data, data.path)))


def cpu_seconds(path: Path) -> float:
    return min(timeit.repeat(lambda: read(path), timer=time.process_time, repeat=3, number=1))


def compare(title: str, awkward: Path, plain: Path) -> None:
    slow, fast = map(cpu_seconds, (awkward, plain))
    print(f"{title}: {slow:.2f} s / {fast:.2f} s = {slow / fast:.1f}", flush=True)


def read_capped(path: Path) -> None:
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
    try:
        read(path)
    except DataError as error:
        peak_kib = int(Path("/proc/self/status").read_text(encoding="utf-8").split("VmHWM:")[1].split()[0])
        print(f"a repeated oversized value: peak of {peak_kib / 1024:.0f} MiB; {error}")
        sys.exit(not isinstance(error.__cause__, RowError))
    sys.exit("the oversized value was accepted")


def csv_folder(work: Path, num_files: int) -> Path:
    folder = work / str(num_files)
    folder.mkdir()
    for number in range(num_files):
        (folder / f"{number}.csv").write_text(f"prompt,level\nQuestion {number},1\n", encoding="utf-8")
    return folder


def workbook(work: Path, formatted_cell: str) -> Path:
    path = work / f"{formatted_cell}.xlsx"
    book = openpyxl.Workbook()
    book.active.append(["prompt", "level"])
    for number in range(500):
        book.active.append([f"Question {number}", 1])
    book.active[formatted_cell].number_format = "0.00"
    book.save(path)
    return path


def repeated_value(work: Path) -> Path:
    path = work / "repeated.parquet"
    column = pyarrow.DictionaryArray.from_arrays([0] * 300, ["x" * (33 << 20)])
    pyarrow.parquet.write_table(pyarrow.table({"prompt": column}), path, store_schema=False, write_statistics=False)
    return path


if __name__ == "__main__":
    sys.exit(main())
