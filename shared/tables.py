"""Reads the tables that users provide: CSV, TSV, JSON Lines, JSON, Parquet, lists of names and lines of numbers.

A table gives the same rows in UTF-8, UTF-16 and Windows-1252, with commas, semicolons or tabs between its cells, and
with titles, empty rows and empty columns around them. Ambiguous input raises an error that names the file, the line and
what to do.
"""

import ast
import contextlib
import csv
import io
import itertools
import json
import math
import re
import unicodedata
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import unquote

import numpy as np
from jaxtyping import Float64

from . import files
from .errors import InputError
from .files import url_secrets

MAX_CELL = 100_000
"""Maximum number of characters in one cell."""
MAX_LINE = 1_000_000
"""Maximum number of characters in one line."""
MAX_DOCUMENT = 100 << 20
"""Maximum size of a file that is read at once, such as a JSON list. Longer lists must be JSON Lines or Parquet."""

CAPTIONS = ("caption", "text", "prompt")
"""Names of columns with captions of videos. If several hold a value, the first counts."""

_UNICODE_MARKS = {b"\xff\xfe": "utf-16", b"\xfe\xff": "utf-16", b"\xef\xbb\xbf": "utf-8-sig"}
_SPREADSHEETS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
"""First bytes of .xlsx, .ods and .numbers, and of .xls."""
_NOT_WESTERN = re.compile(
    r"\ufffd|[À-ÿ]{4}|[ÐÝÞðýþ]"  # Cyrillic, Greek, Hebrew, Arabic, Turkish
    # Polish, Chinese, Korean, Japanese
    r"|[A-Za-zÀ-ÿ][‚ƒ„†‡ˆ‰˜¡-©¬®-³µ¶¸-º¼-¿]+[A-Za-zÀ-ÿ]|[¢-¾]{2}|[‚ƒ][^A-Za-zÀ-ÿ0-9\s/]"
    r"|[ÂÃ][^\0-\x9fÀ-ÿ]|â€"  # UTF-8 that was cut or damaged
)
"""Matches the garbled text that results from decoding another encoding as Windows-1252."""
_ZERO_BYTE = "holds a zero byte, expected a text file without binary data"
_GROUPED_NUMBER = re.compile(r"[-+]?[1-9]\d{0,2}(?P<separator>[., '])\d{3}((?P=separator)\d{3})*(?P<decimals>[.,]\d+)?")
"""Matches a number that may have separators between its thousands."""
GROUPED_MILLIONS = re.compile(r"([.,])\d{3}\1\d{3}(?![\d.,])")
"""Finds a number such as `1.012.345`. A spreadsheet that expects the other decimal mark makes it out of 1.012345."""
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


@dataclass(frozen=True, kw_only=True)
class Row:
    """One row of a table. `cells` maps column names, as the file spells them, to values, and omits empty cells."""

    where: str
    """File and line, for messages."""
    cells: Mapping[str, Any]
    decimal_comma: bool = False
    """Whether a comma separates decimals. Spreadsheets then write semicolons between the cells."""

    def number(self, column: str, *, may_be_millions: bool = False) -> float:
        """Returns a cell as a number. Raises InputError if it is not a number, or is ambiguous (`parse_number`)."""
        value = self.cells[column]
        try:
            if isinstance(value, str):
                return parse_number(value, self.decimal_comma, may_be_millions=may_be_millions)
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
        self.columns: dict[str, bool] = {}
        """All columns found so far, and whether they are known."""

    def __iter__(self) -> Iterator[Row]:
        for row in self.with_bad_rows():
            if isinstance(row, BadRow):
                raise InputError(f"{row.where}: {row.problem}")
            yield row

    def with_bad_rows(self) -> Iterator[Row | BadRow]:
        """Detects the table's file format and iterates over its rows, giving a `BadRow` for each malformed one.

        Raises InputError if the file as a whole cannot be read, for example a CSV file without any expected column.
        """
        if files.is_folder(self.uri):
            return self._read_parquet_folder()
        if self.uri.lower().endswith(".parquet"):
            return self._read_parquet_file(self.uri, {})
        if self.uri.lower().endswith(".json") and _begins_with_bracket(self.uri):  # its only line may be very long
            return self._json_list_rows()

        # The first line tells a JSON list, JSON Lines and CSV apart.
        rest = lines(self.uri, keeps_zero_bytes=True)
        head = list(itertools.islice(rest, _TITLE_LINES))
        first_line = next((line.strip() for line in head if line.strip()), "")
        if first_line.startswith("[") or (self.uri.lower().endswith(".json") and not self._is_json_row(first_line)):
            return self._json_list_rows()
        if first_line.startswith("{") or self.uri.lower().endswith((".jsonl", ".ndjson")):
            return self._read_json_lines(itertools.chain(head, rest))
        return self._read_csv_rows(head, rest)

    def is_plain_text(self) -> bool:
        """Tells whether the table is a file whose suffix is neither that of Parquet nor that of JSON."""
        is_structured = self.uri.lower().endswith((".parquet", ".json", ".jsonl", ".ndjson"))
        return not is_structured and not files.is_folder(self.uri)

    def has_header(self) -> bool:
        """Tells whether the file has a header with known columns, unlike a plain list of paths."""
        head = list(itertools.islice(lines(self.uri), _TITLE_LINES))
        num_known, _, header_index = self._find_header(head)
        return num_known > 0 and "/" not in head[header_index]

    def _is_json_row(self, line: str) -> bool:
        """Tells whether a line is a JSON object for one row, rather than for whole columns as pandas writes them."""
        try:
            item = parse_json(line, self.uri)
        except InputError:
            return False
        return isinstance(item, dict) and not all(isinstance(value, dict | list) for value in item.values())

    def _read_csv_rows(self, head: list[str], rest: Iterator[str]) -> Iterator[Row | BadRow]:
        """Yields the rows below the header of a CSV or TSV file, with a `BadRow` for each malformed one.

        `head` holds the first lines, which are searched for the header, and `rest` yields the remaining lines.
        """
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

    def _read_json_lines(self, text: Iterator[str]) -> Iterator[Row | BadRow]:
        """Yields the non-empty rows of a JSON Lines file, with a `BadRow` for each malformed line."""
        for number, line in enumerate(text, 1):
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


def lines(uri: str, *, keeps_zero_bytes: bool = False) -> Iterator[str]:
    """Yields the lines of a text file with their line endings, and detects the file's encoding.

    Raises InputError if the file is not text, or if a line exceeds `MAX_LINE`. Zero bytes count as a sign of binary
    data. With `keeps_zero_bytes`, those after the first line are passed on to the caller instead.
    """
    with files.open_input(uri) as stream:
        start = stream.peek(4)[:4]
        if start in _SPREADSHEETS:
            raise InputError(
                f"{uri}: the file formats of spreadsheet programs are not supported; save the sheet as CSV, and pass "
                "that file instead"
            )

        encoding = _detect_encoding(start)
        # Latin-1 keeps every byte as it is, so that line ends are found before the encoding of a line is known
        text = io.TextIOWrapper(stream, encoding or "latin-1", newline="")
        for number in itertools.count(1):
            where = f"{uri}, line {number}"
            try:
                line = text.readline(MAX_LINE + 1)
            except UnicodeError as error:
                raise InputError(f"{where}: not valid {encoding} ({error}); save the file as UTF-8") from None
            if len(line) > MAX_LINE:
                raise InputError(f"{where}: is longer than {MAX_LINE:,} characters, which is the limit for one line")
            if not line:
                return
            if encoding or (keeps_zero_bytes and number > 1 and "\0" in line):
                yield line
            else:
                yield decode(line.encode("latin-1"), where)


def names(uri: str) -> Iterator[tuple[str, str]]:
    """Yields (location, name) for each line of a list of names. Empty lines, # comments and quotes are dropped."""
    for number, line in enumerate(lines(uri), 1):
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


def read_text(uri: str, max_bytes: int = MAX_DOCUMENT) -> str:
    """Reads a whole text file. Raises InputError if it is not text, or is larger than `max_bytes`."""
    if (size := files.size(uri)) > max_bytes:
        raise InputError(f"{uri}: has {size >> 10:,} kB, expected {max_bytes >> 10:,} kB at most")
    return decode_file(files.read_bytes(uri), uri)


def decode_file(data: bytes, uri: str) -> str:
    """Decodes the content of a text file, which may begin with a byte order mark."""
    encoding = _detect_encoding(data[:4])
    try:
        return data.decode(encoding) if encoding else decode(data, uri)
    except UnicodeError as error:
        raise InputError(f"{uri}: not valid {encoding} ({error}); save the file as UTF-8") from None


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


def parse_number(text: str, decimal_comma: bool = False, *, may_be_millions: bool = False) -> float:
    """Parses a number that has a decimal point or a decimal comma.

    `1,234` is ambiguous and raises InputError, unless `decimal_comma` says that commas mark decimals. So does
    `5.123.456`, unless `may_be_millions` is set, because a spreadsheet may have made it out of 5.123456.
    """
    if GROUPED_MILLIONS.search(text) and not may_be_millions:
        raise InputError("expected a number with at most one point or comma")

    text = _without_thousands_separators(unicodedata.normalize("NFKC", text).replace("−", "-"))
    if "," not in text:
        return float(text)
    if not re.fullmatch(r"[-+]?\d+,\d+([eE][-+]?\d+)?", text):
        raise InputError("expected a number")
    if not decimal_comma and re.fullmatch(r"[-+]?[1-9]\d{0,2},\d{3}", text):
        raise InputError(
            "which is ambiguous, because the comma could separate thousands or decimals; write it with a decimal point"
        )
    return float(text.replace(",", "."))


def _without_thousands_separators(text: str) -> str:
    """Removes clear thousands separators, as in `1 300`, `1'300`, `1,300.5` or `1,300,000`, but not `1,300`."""
    grouped = _GROUPED_NUMBER.fullmatch(text)
    if grouped is None:
        return text
    separator = grouped["separator"]
    decimals = grouped["decimals"]
    cannot_mark_decimals = decimals[0] != separator if decimals else text.count(separator) > 1
    return text.replace(separator, "") if cannot_mark_decimals or separator in " '" else text


def parse_numbers(text: str, decimal_comma: bool = False) -> list[float]:
    """Parses numbers separated by spaces, commas or semicolons. With `decimal_comma`, a lone `0,1` is one number."""
    if not text:
        return []
    is_single_number = decimal_comma and re.fullmatch(r"[-+]?\d+,\d+", text)
    words = [text] if is_single_number else _split_numbers(text)
    return [parse_number(word, decimal_comma=True) for word in words]


def _split_numbers(line: str) -> list[str]:
    """Splits a line at spaces and semicolons, or at commas if it has neither. This preserves decimal commas."""
    words = re.split(r"\s*;\s*|,?\s+", line.rstrip(",; \t"))
    return words if len(words) > 1 else words[0].split(",")


def _begins_with_bracket(uri: str) -> bool:
    with files.open_input(uri) as stream:
        start = stream.read(64)
    return start.decode(_detect_encoding(start) or "utf-8", errors="replace").lstrip().startswith("[")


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
        return f"a cell holds a longer text than the limit of {MAX_CELL:,} characters"
    return f"{error}; close every quote, and write a quote within a text twice"


def _detect_encoding(start: bytes) -> str | None:
    """Detects UTF-16 or a UTF-8 byte order mark in the first bytes of a file. Returns None for other files."""
    for mark, encoding in _UNICODE_MARKS.items():
        if start.startswith(mark):
            return encoding
    without_mark = {(False, True): "utf-16-le", (True, False): "utf-16-be"}
    return without_mark.get((start[:1] == b"\0", start[1:2] == b"\0"))


def decode(data: bytes, where: str) -> str:
    """Decodes text as UTF-8, or else as Windows-1252, which older spreadsheet programs write.

    Raises InputError for binary data, and for text that seems to have another encoding.
    """
    if b"\0" in data:
        raise InputError(f"{where}: {_ZERO_BYTE}")
    try:
        return data.decode()
    except UnicodeDecodeError:
        decoded = data.decode("cp1252", errors="replace")
    if _NOT_WESTERN.search(decoded):
        raise InputError(
            f"{where}: the text is not UTF-8, and does not look like Windows-1252 either; save the file as UTF-8"
        )
    return decoded


def _make_row(where: str, cells: dict[str, Any], decimal_comma: bool = False) -> Row | BadRow:
    """Creates a table row from its cells, or a `BadRow` if a cell exceeds the length limit."""
    for name, value in cells.items():
        if isinstance(value, str) and len(value) > MAX_CELL:
            description = f"a text of {len(value):,} characters"
            problem = f"column {name} holds {description}, expected {MAX_CELL:,} characters at most"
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
