"""Reads the tables that users provide: CSV, TSV, JSON Lines, JSON, Parquet, lists of names and lines of numbers.

A table's suffix tells its format. A CSV file gives the same rows with commas, semicolons or tabs between its cells, and
with titles, empty rows and empty columns around them. Ambiguous input raises an error that names the file, the line and
what to do.

All text that users provide is decoded here. It must be Unicode: UTF-8, or the UTF-16 that Excel and PowerShell write.
"""

import ast
import contextlib
import csv
import io
import itertools
import json
import math
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import unquote

import numpy as np
from jaxtyping import Float64

from . import files, limits
from .errors import InputError
from .files import url_secrets

CAPTIONS = ("caption", "text", "prompt")
"""Names of columns with captions of videos. If several hold a value, the first counts."""

_SPREADSHEETS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
"""First bytes of .xlsx, .ods and .numbers, and of .xls."""
_JSON_SUFFIXES = (".json", ".jsonl", ".ndjson")
_UNDECODED_BYTE = re.compile("[\udc80-\udcff]")
"""Matches what the error handler `surrogateescape` leaves of a byte that is not UTF-8."""
_ZERO_BYTE = "holds a zero byte, expected a text file without binary data"
_SPREADSHEET_ERROR = re.compile(r"[^#]*(#(?:N/A|REF!|VALUE!|NAME\?|DIV/0!|NUM!|NULL!))[\s,;\"]+-?\d")
"""Matches a line of numbers with a cell such as `#N/A`. As a comment, it would hide its row and shift later ones."""
_QUOTED_CELL = re.compile(r'"([-+.\w]+)"')
_SEPARATORS = ",;\t"
_TITLE_LINES = 20
"""The number of lines at the start of a file that are searched for the header."""
_HEADER_LENGTH = 10_000
"""The number of characters of each such line that are searched."""
_NO_VALUE = frozenset(
    ("", "#N/A", "#NA", "<NA>", "N/A", "NA", "NULL", "NaN", "None", "n/a", "nan", "null", "\\N", "```")
)
"""The markers of a missing value in pandas, R, spreadsheets and databases, and the code fence of a pasted table."""
_LIST_TOKEN = re.compile(r"""'(?:[^'\\]|\\[\\'"nrtxuU])*'|"(?:[^"\\]|\\[\\'"nrtxuU])*"|[\[\]()]|[^\s,\[\]()]+""")
"""Matches a quoted text, a bracket or a bare word of a list that was written into a cell."""


class EncodingError(InputError):
    """A text is in a legacy encoding, such as Windows-1252, which cannot be told from the others."""


@dataclass(frozen=True, kw_only=True)
class Row:
    """One row of a table. `cells` maps column names, as the file spells them, to values, and omits empty cells."""

    where: str
    """File and line, for messages."""
    cells: Mapping[str, Any]
    decimal_comma: bool = False
    """Whether a comma separates decimals. Spreadsheets then write semicolons between the cells."""

    def number(self, column: str) -> float:
        """Returns a cell as a number. Raises InputError if it is not a number, or is ambiguous (`parse_number`)."""
        value = self.cells[column]
        try:
            if isinstance(value, str):
                return parse_number(value, self.decimal_comma)
            return float(value)
        except (TypeError, ValueError, OverflowError) as error:
            raise InputError(
                f"{self.where}: column {column} holds {_shorten(repr(value))}, {_describe_number_error(error)}"
            ) from None


@dataclass(frozen=True, kw_only=True)
class BadRow:
    """A row that cannot be divided into its columns, for example because a quote is not closed."""

    where: str
    problem: str
    fragments: Sequence[str]
    """The texts that may be cells, from which a caller can tell what the row is about."""


class Table:
    """Iterates over the rows of a CSV, TSV, JSON or Parquet file, or of a folder of Parquet files.

    The rows are streamed, except those of a JSON list, which is loaded at once.
    """

    def __init__(self, uri: str, is_known: Callable[[str], bool], expected: str, holding: str = "") -> None:
        """Prepares to read a table, without opening it yet.

        Args:
            is_known: Tells whether the caller reads a column of this name. The header is found by these names.
            expected: Describes those columns, for the error message if the table has none of them.
            holding: Lines of a CSV or TSV file that do not contain this text are skipped.
        """
        self.uri = uri
        self._is_known = is_known
        self._expected = expected
        self._holding = holding
        self._name = (uri.partition("?")[0] if files.is_web(uri) else uri).lower()
        self.columns: dict[str, bool] = {}
        """All columns found so far, and whether they are known."""

    def __iter__(self) -> Iterator[Row]:
        for row in self.with_bad_rows():
            if isinstance(row, BadRow):
                raise InputError(f"{row.where}: {row.problem}")
            yield row

    def with_bad_rows(self) -> Iterator[Row | BadRow]:
        """Iterates over the table's rows, giving a `BadRow` for each malformed one.

        Raises InputError if the file as a whole cannot be read, for example a CSV file without any expected column.
        """
        if files.is_folder(self.uri):
            return self._read_parquet_folder()
        if self._name.endswith(".parquet"):
            return self._read_parquet_file(self.uri, {})
        if self._name.endswith(_JSON_SUFFIXES):
            return self._read_json_lines() if self._is_json_lines() else self._json_list_rows()
        return self._read_csv_rows()

    def is_plain_text(self) -> bool:
        """Tells whether the table is a file whose suffix is neither that of Parquet nor that of JSON."""
        is_structured = self._name.endswith((".parquet", *_JSON_SUFFIXES))
        return not is_structured and not files.is_folder(self.uri)

    def has_header(self) -> bool:
        """Tells whether the file has a header with known columns, unlike a plain list of paths."""
        head = list(itertools.islice(lines(self.uri), _TITLE_LINES))
        num_known, _, header_index = self._find_header(head)
        return num_known > 0 and "/" not in head[header_index]

    def _is_json_lines(self) -> bool:
        """Tells JSON Lines from one JSON document by the first line. Programs write both under either suffix."""
        line = next(filter(None, map(str.strip, _decode_lines(self.uri))), "")
        if not self._name.endswith(".json"):
            return not line.startswith("[")

        # The line must be an object for one row, and not one for whole columns as pandas writes them.
        try:
            item = parse_json(line, self.uri)
        except InputError:
            return False
        return isinstance(item, dict) and not all(isinstance(value, dict | list) for value in item.values())

    def _read_csv_rows(self) -> Iterator[Row | BadRow]:
        """Yields the rows below the header of a CSV or TSV file, with a `BadRow` for each malformed one."""
        rest = lines(self.uri, keeps_zero_bytes=True)
        head = list(itertools.islice(rest, _TITLE_LINES))
        num_known, separator, header_index = self._find_header(head)
        if not num_known:
            first = next((f"its first line is {_shorten(line)}" for line in head if line.strip()), "is empty")
            raise InputError(f"{self.uri}: {first}, expected {self._expected}")

        body = (line for line in itertools.chain(head[header_index + 1 :], rest) if self._holding in line)
        parsed = self._parse_csv(itertools.chain([head[header_index]], body), separator, header_index)
        where, columns, problem = next(parsed)
        if problem:
            raise InputError(f"{where}: {problem}")
        self._add_columns(where, columns)

        for where, cells, problem in parsed:
            if "\0" in "".join(cells):
                problem = _ZERO_BYTE
                cells = [cell.strip("\0") for cell in cells]
            elif not problem and any(cells[len(columns) :]):
                counts = f"{len(cells)} cells, but {len(columns)} columns"
                problem = f"has {counts}; put texts that hold a {separator!r} into quotes"
            values = {name: cell for name, cell in zip(columns, cells) if name and cell not in _NO_VALUE}
            if problem:
                yield BadRow(where=where, problem=problem, fragments=cells)
            elif values and cells != columns:  # files that were joined repeat the header
                yield _make_row(where, values, decimal_comma=separator == ";")

    def _parse_csv(self, text: Iterator[str], separator: str, num_skipped: int) -> Iterator[tuple[str, list[str], str]]:
        """Splits CSV lines into cells, and continues after a syntax error such as an unclosed quote.

        Yields (location for messages, cells, error description or "") for each row. `num_skipped` is the number of
        lines of the file that come before `text`.
        """
        row_lines: list[str] = []
        lines_to_repeat = deque[str]()

        def read_lines() -> Iterator[str]:
            while line := lines_to_repeat.popleft() if lines_to_repeat else next(text, ""):
                row_lines.append(line)
                yield line

        def locate(line_number: int) -> str:
            return f"{self.uri}, row of {self._holding}" if self._holding else f"{self.uri}, line {line_number}"

        line_number = num_skipped
        while True:
            try:
                for cells in csv.reader(read_lines(), delimiter=separator, skipinitialspace=True, strict=True):
                    line_number += len(row_lines)
                    row_lines.clear()
                    yield locate(line_number), [cell.strip() for cell in cells], ""
                return
            except csv.Error as error:
                line_number += 1
                fragments = [cell.strip('" \r\n') for cell in row_lines[0].split(separator)]
                yield locate(line_number), fragments, _describe_csv_error(error, len(row_lines))

                # An open quote swallows the rows below it, so they are parsed again.
                lines_to_repeat.extendleft(reversed(row_lines[1:]))
                row_lines.clear()

    def _find_header(self, head: list[str]) -> tuple[int, str, int]:
        """Finds the header and the separator of a CSV file, by looking for the line with the most known column names.

        Returns the number of known columns, the separator, and the index of the header line.
        """
        best = 0, ",", 0
        for index, line in enumerate(head):
            for separator in _SEPARATORS:
                cells = next(csv.reader([line[:_HEADER_LENGTH]], delimiter=separator, skipinitialspace=True), [])
                num_known = sum(self._is_known(cell.strip()) for cell in cells)
                if num_known > best[0]:
                    best = num_known, separator, index
        return best

    def _add_columns(self, where: str, names: list[str]) -> None:
        for index, name in enumerate(names):
            if self._is_known(name) and name in names[:index]:
                raise InputError(f"{where}: names the column {name} twice; remove one")
        self.columns |= {name: self._is_known(name) for name in names}

    def _json_list_rows(self) -> Iterator[Row | BadRow]:
        return filter(None, itertools.starmap(self._convert_json_row, _json_list(self.uri)))

    def _read_json_lines(self) -> Iterator[Row | BadRow]:
        """Yields the non-empty rows of a JSON Lines file, with a `BadRow` for each malformed line."""
        for number, line in enumerate(lines(self.uri, keeps_zero_bytes=True), 1):
            where = f"{self.uri}, line {number}"
            try:
                item = parse_json(line, where) if line.strip() else {}
            except InputError as error:
                yield BadRow(where=where, problem=str(error).removeprefix(f"{where}: "), fragments=_quoted_texts(line))
                continue
            if row := self._convert_json_row(where, item):
                yield row

    def _convert_json_row(self, where: str, item: Any) -> Row | BadRow | None:
        """Converts a JSON object to a table row, and notes its new columns. Any other JSON value gives a `BadRow`.

        Returns None if all cells are empty.
        """
        if not isinstance(item, dict):
            text = json.dumps(item)
            problem = f"holds {_shorten(text)}, expected a JSON object that maps column names to values"
            return BadRow(where=where, problem=problem, fragments=_quoted_texts(text))
        if not self.columns.keys() >= item.keys():
            self._add_columns(where, list(item))
        values = {name: value for name, value in item.items() if has_value(value)}
        return _make_row(where, values) if values else None

    def _read_parquet_folder(self) -> Iterator[Row | BadRow]:
        """Yields the rows of all Parquet files in a folder, as pandas, Spark and DuckDB write it.

        A partition folder such as `split=train` adds that column and value to its rows.
        """
        folder = files.absolute(self.uri)
        file_uris = list(files.list_files(folder, (".parquet",)))
        if not file_uris:
            raise InputError(f"{self.uri}: is a folder without Parquet files, expected a table with {self._expected}")
        for file_uri in file_uris:
            pairs = re.findall(r"([^/=]+)=([^/]*)/", file_uri.removeprefix(folder))
            yield from self._read_parquet_file(file_uri, {unquote(name): unquote(value) for name, value in pairs})

    def _read_parquet_file(self, uri: str, partition: Mapping[str, str]) -> Iterator[Row | BadRow]:
        """Yields the rows of a Parquet file, reading only the columns that the caller asked for.

        `partition` holds the values that folder names such as `split=train` add to every row.
        """
        import pyarrow as pa
        import pyarrow.parquet as pq

        with files.open_input(uri) as stream:
            try:
                table = pq.ParquetFile(stream)
            except pa.ArrowInvalid as error:
                raise InputError(f"{uri}: not a Parquet file ({_shorten(str(error))})") from None
            self._add_columns(uri, list(partition))
            self._add_columns(uri, table.schema_arrow.names)

            known_columns = [name for name in table.schema_arrow.names if self.columns[name]]
            batches = table.iter_batches(batch_size=4096, columns=known_columns)
            for number, row in enumerate((row for batch in batches for row in batch.to_pylist()), 1):
                where = f"{uri}, row {number}"
                values = {name: value for name, value in {**partition, **row}.items() if has_value(value)}
                yield _make_row(where, values)


def rows(uri: str, columns: Sequence[str], holding: str = "") -> Iterator[Row]:
    """Yields the rows of a table file, matching its header to `columns` regardless of case and punctuation.

    For example, the cells of `Metric Scale` are returned as `metric_scale`. Other columns keep the names in the file.
    With `holding`, only the CSV lines that contain this text are parsed.
    """
    names = {column_name(name): name for name in columns}
    table = Table(uri, lambda name: column_name(name) in names, f"the columns {', '.join(columns)}", holding)
    for row in table:
        yield replace(row, cells={names.get(column_name(name), name): value for name, value in row.cells.items()})


def lines(uri: str, *, keeps_zero_bytes: bool = False, keeps_raw_bytes: bool = False) -> Iterator[str]:
    """Yields the lines of a text file with their line endings.

    Raises InputError if the file is not Unicode text, or if a line exceeds `limits.MAX_LINE`.

    Args:
        keeps_zero_bytes: Passes zero bytes after the first line on to the caller. Otherwise they mean binary data.
        keeps_raw_bytes: Passes bytes that are not UTF-8 on to the caller, as Python does in the names of files.
    """
    for number, line in enumerate(_decode_lines(uri), 1):
        where = f"{uri}, line {number}"
        if len(line) > limits.MAX_LINE:
            raise InputError(f"{where}: is longer than {limits.MAX_LINE:,} characters, which is the limit for one line")
        if "\0" in line and (number == 1 or not keeps_zero_bytes):
            raise InputError(f"{where}: {_ZERO_BYTE}")
        if not keeps_raw_bytes and _UNDECODED_BYTE.search(line):
            raise _make_encoding_error(where)
        yield line


def _decode_lines(uri: str) -> Iterator[str]:
    """Yields the lines of a file without checking them. One that is too long ends just after the limit."""
    with files.open_input(uri) as stream:
        start = stream.peek(4)[:4]
        if start in _SPREADSHEETS:
            raise InputError(
                f"{uri}: the file formats of spreadsheet programs are not supported; save the sheet as CSV, and pass "
                "that file instead"
            )

        # A strict decoder fails for a whole block, and could not name the line.
        text = io.TextIOWrapper(stream, json.detect_encoding(start), errors="surrogateescape", newline="")
        try:
            while line := text.readline(limits.MAX_LINE + 1):
                yield line
        except UnicodeError:
            raise _make_encoding_error(uri) from None


def names(uri: str, *, keeps_raw_bytes: bool = False) -> Iterator[tuple[str, str]]:
    """Yields (location, name) for each line of a list of names. Empty lines, # comments and quotes are dropped.

    `keeps_raw_bytes` admits the names of files that are not UTF-8. A list in another encoding then gives wrong names,
    so the caller must refuse every name that it does not know.
    """
    for number, line in enumerate(lines(uri, keeps_raw_bytes=keeps_raw_bytes), 1):
        text = line.strip()
        if text and not text.startswith("#"):
            yield f"{uri}, line {number}", text[1:-1] if re.fullmatch(r'"[^"]*"', text) else text


def numbers(uri: str, is_header: Callable[[str], bool] | None = None) -> Float64[np.ndarray, "N C"]:
    """Reads a matrix from a text file whose numbers are separated by spaces, commas or semicolons.

    Comments (#) and header lines are skipped. `is_header` tells which lines above the numbers belong to the header. By
    default, it is those that begin with a word.
    """
    is_header = is_header or begins_with_word
    rows: list[list[float]] = []
    for number, line in enumerate(lines(uri), 1):
        where = f"{uri}, line {number}"
        if match := _SPREADSHEET_ERROR.match(line):
            raise InputError(f"{where}: holds the spreadsheet error {match[1]}, expected a number")
        text = strip_number_line(line)
        if not text or (not rows and is_header(text)):
            continue

        words = _split_numbers(text)
        try:
            row = [parse_number(word, decimal_comma=True) for word in words]
        except ValueError as error:
            raise InputError(f"{where}: holds {_shorten(text)}, {_describe_number_error(error)}") from None
        if rows and len(row) != len(rows[0]):
            raise InputError(f"{where}: has {len(row)} numbers, expected {len(rows[0])} as above")
        rows.append(row)

    if not rows:
        raise InputError(f"{uri}: expected lines of numbers, found none")
    return np.array(rows, np.float64)


def strip_number_line(line: str) -> str:
    """Removes the comment from a line of numbers, and the quotes and trailing separators that spreadsheets add."""
    text = line.partition("#")[0].strip().rstrip(",; \t")
    return _QUOTED_CELL.sub(r"\1", text)


def begins_with_word(line: str) -> bool:
    """Recognizes a header by its first word, because some datasets have numbers in their headers too."""
    word = _split_numbers(line)[0]
    return word[:1].isalpha() and word.lower() not in ("nan", "inf", "infinity")


def read_text(uri: str, max_bytes: int = limits.MAX_DOCUMENT_BYTES) -> str:
    """Reads a whole text file. Raises InputError if it is not text, or is larger than `max_bytes`."""
    if (size := files.size(uri)) > max_bytes:
        raise InputError(f"{uri}: has {size >> 10:,} kB, expected {max_bytes >> 10:,} kB at most")
    return decode(files.read_bytes(uri), uri)


def decode(data: bytes, where: str) -> str:
    """Decodes a whole text. Raises InputError, which begins with `where`, for binary data and legacy encodings."""
    try:
        text = data.decode(json.detect_encoding(data))
    except UnicodeError:
        raise _make_encoding_error(where) from None
    if "\0" in text:
        raise InputError(f"{where}: {_ZERO_BYTE}")
    return text


def decode_leniently(data: bytes) -> str:
    """Decodes what is readable in a part of a file, or in a damaged one, so that the caller can recognize its kind."""
    return data.decode(json.detect_encoding(data), errors="ignore").replace("\0", "")


def read_json(uri: str) -> Any:
    return parse_json(read_text(uri), uri)


def parse_json(content: str, where: str) -> Any:
    """Parses JSON. Invalid or too deeply nested text raises an InputError that begins with the location `where`."""
    try:
        return json.loads(content)
    except json.JSONDecodeError as error:
        location = f"line {error.lineno}, character {error.colno}" if error.lineno > 1 else f"character {error.colno}"
        raise InputError(f"{where}: not JSON ({error.msg} at {location})") from None
    except ValueError:  # Python refuses an integer with thousands of digits
        return parse_json(re.sub(r"\d{640,}", "1e999", content), where)
    except RecursionError:
        raise InputError(f"{where}: the JSON is nested too deeply to be read") from None


def has_value(cell: Any) -> bool:
    """False for an empty cell of JSON or Parquet. pandas writes NaN where a cell is empty."""
    return cell not in (None, "") and not (isinstance(cell, float) and math.isnan(cell))


def marks_no_value(cell: Any) -> bool:
    """Tells whether a cell holds a word for a missing value, such as `n/a`."""
    return isinstance(cell, str) and cell.strip() in _NO_VALUE


def parse_list(cell: Any) -> list[Any] | None:
    """Parses a table cell as a list, and returns None if it holds something else.

    The list may be text as JSON, Python or NumPy print it, such as `[1, 2]`, `('a', 'b')` or `[1. 2.]`.
    `ast.literal_eval` alone would join the texts of NumPy's `['a' 'b']`, which pandas writes into CSV files.
    """
    if not isinstance(cell, str):
        return cell if isinstance(cell, list) else None
    if cell[:1] + cell[-1:] not in ("[]", "()"):
        return None

    tokens = ("None" if token in _NO_VALUE else token for token in _LIST_TOKEN.findall(cell))
    with_commas = "".join(token if token in "[(" else f"{token}," for token in tokens)  # NumPy writes no commas
    with contextlib.suppress(ValueError, RecursionError):
        return json.loads(cell)
    with contextlib.suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
        (items,) = ast.literal_eval(with_commas)
        return list(items)
    return None


def column_name(name: str) -> str:
    """Reduces a column name to lowercase letters and digits, so that `Metric Scale` equals `metric_scale`."""
    return "".join(letter for letter in name.lower() if letter.isalnum())


def parse_number(text: str, decimal_comma: bool = False) -> float:
    """Parses a number that has a decimal point or a decimal comma, and no separators between its thousands.

    `1,234` is ambiguous and raises InputError, unless `decimal_comma` says that commas mark decimals.
    """
    text = text.replace("−", "-")
    if not decimal_comma and re.fullmatch(r"[-+]?[1-9]\d{0,2},\d{3}", text.strip()):
        raise InputError(
            "which is ambiguous, because the comma could separate thousands or decimals; write it with a decimal point"
        )
    try:
        return float(re.sub(r"(?<=\d),(?=\d)", ".", text))
    except ValueError:
        has_groups = re.search(r"\d[.,'’\s]\d{3}", text)
        raise InputError(f"expected a number{' without thousands separators' if has_groups else ''}") from None


def parse_numbers(text: str, decimal_comma: bool = False) -> list[float]:
    """Parses numbers separated by spaces, commas or semicolons. With `decimal_comma`, a lone `0,1` is one number."""
    if not text:
        return []
    is_single_number = decimal_comma and re.fullmatch(r"[-+]?\d+,\d+", text)
    words = [text] if is_single_number else _split_numbers(text)
    return [parse_number(word, decimal_comma=True) for word in words]


def _split_numbers(line: str) -> list[str]:
    """Splits a line at spaces and semicolons, or at commas if it has neither. This preserves decimal commas.

    Between semicolons, `1 300` may be one number. It stays whole, so that `parse_number` refuses it.
    """
    cells = re.split(r"\s*;\s*", line.rstrip(",; \t"))
    if len(cells) > 1 and any(re.fullmatch(r"[-+]?[1-9]\d{0,2}(\s\d{3})+([.,]\d+)?", cell) for cell in cells):
        return cells
    words = [word for cell in cells for word in re.split(r",?\s+", cell)]
    return words if len(words) > 1 else words[0].split(",")


def _json_list(uri: str) -> Iterator[tuple[str, Any]]:
    items = read_json(uri)
    if not isinstance(items, list):
        raise InputError(f"{uri}: expected a JSON list of objects, or one JSON object on each line (JSON Lines)")
    yield from ((f"{uri}, entry {number}", item) for number, item in enumerate(items, 1))


def _quoted_texts(broken_json: str) -> list[str]:
    """Salvages strings from a malformed JSON line, by splitting it at its quotes and resolving the escapes."""
    texts = []
    for piece in broken_json.split('"' if '"' in broken_json else "'"):
        with contextlib.suppress(ValueError):
            texts.append(json.loads(f'"{piece.strip()}"'))
    return texts


def _describe_csv_error(error: csv.Error, num_lines: int) -> str:
    if "field limit" in str(error) and num_lines == 1:
        return f"a cell holds a longer text than the limit of {limits.MAX_CELL:,} characters"
    return f"{error}; close every quote, and write a quote within a text twice"


def _make_encoding_error(where: str) -> EncodingError:
    return EncodingError(f'{where}: the text is not UTF-8; save the file as UTF-8 (in Excel, as "CSV UTF-8")')


def _make_row(where: str, cells: dict[str, Any], decimal_comma: bool = False) -> Row | BadRow:
    """Creates a table row from its cells, or a `BadRow` if a cell exceeds the length limit."""
    for name, value in cells.items():
        if isinstance(value, str) and len(value) > limits.MAX_CELL:
            description = f"a text of {len(value):,} characters"
            problem = f"column {name} holds {description}, expected {limits.MAX_CELL:,} characters at most"
            return BadRow(where=where, problem=problem, fragments=list(map(str, cells.values())))
    return Row(where=where, cells=cells, decimal_comma=decimal_comma)


def _describe_number_error(error: Exception) -> str:
    """Returns the clause of an error message that says why a value could not be parsed as a number."""
    if isinstance(error, OverflowError):
        return "which is too large"
    message = str(error)
    return message if message.startswith(("which", "expected")) else "expected a number"


def _shorten(text: str) -> str:
    text = " ".join(url_secrets.redact(text).split())
    return text if len(text) <= 100 else f"{text[:97]}..."
