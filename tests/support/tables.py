"""Write a table, given as its rows, in the format that the file's extension names."""

import csv
import json

import openpyxl

from rlhf_cli.data.read.sources import read_files


def write_table(path, table):
    if path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(dict(zip(table[0], row, strict=True))) + "\n" for row in table[1:]))
    elif path.suffix == ".xlsx":
        workbook = openpyxl.Workbook()
        for row in table:
            workbook.active.append(row)
        workbook.save(path)
    else:
        with path.open("w", newline="") as file:
            csv.writer(file, delimiter="\t" if path.suffix == ".tsv" else ",").writerows(table)
    return str(path)


def read_rows(source, columns):
    return (row for rows in read_files(source, columns) for row in rows)
