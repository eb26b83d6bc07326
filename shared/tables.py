"""Tables that people write, however a program saved them: CSV, TSV, JSON Lines, JSON, Parquet, lists of names, lines of numbers.

A table gives the same rows in UTF-8, UTF-16 and Windows-1252, with commas, semicolons or tabs between its cells, and with titles,
empty rows and empty columns around them. What can be read in two ways is refused, with the file, the line and what to do.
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
    r"|[A-Za-zÀ-ÿ][‚ƒ„†‡ˆ‰˜¡-©¬®-³µ¶¸-º¼-¿]+[A-Za-zÀ-ÿ]|[¢-¾]{2}|[‚ƒ][^A-Za-zÀ-ÿ0-9\s/]"  # Polish, Chinese, Korean, Japanese
    r"|[ÂÃ][^\0-\x9fÀ-ÿ]|â€"  # UTF-8 that was cut or damaged
)
"""What other encodings look like if their bytes are read as Windows-1252."""
_ZERO_BYTE = "holds a zero byte, expected a text file without binary data"
_GROUPED_NUMBER = re.compile(r"[-+]?[1-9]\d{0,2}(?P<separator>[., '])\d{3}((?P=separator)\d{3})*(?P<decimals>[.,]\d+)?")
"""Matches a number that may have separators between its thousands."""
_QUOTED_CELL = re.compile(r'"([-+.\w]+)"')
_SEPARATORS = ",;\t"
_TITLE_LINES = 20
_HEADER_LENGTH = 10_000
"""The number of lines, and of characters in each, that are searched for the header."""
_NO_VALUE = frozenset(
    ("", "#N/A", "#NA", "<NA>", "N/A", "NA", "NULL", "NaN", "None", "n/a", "nan", "null", "\\N", "```")
)
"""Cells that pandas, R, spreadsheets and databases write where there is no value, and the end of a table copied from a chat."""
_LIST_TOKEN = re.compile(r"""'(?:[^'\\]|\\[\\'"nrtxuU])*'|"(?:[^"\\]|\\[\\'"nrtxuU])*"|[\[\]()]|[^\s,\[\]()]+""")
"""Matches a quoted text, a bracket or a bare word of a list that was written into a cell."""


@dataclass(frozen=True, kw_only=True)
class Row:
    """The cells of a row that hold a value, by the names of their columns as the file writes them."""

    where: str
    """File and line, for messages."""
    cells: Mapping[str, Any]
    decimal_comma: bool = False
    """Whether a comma separates decimals. Spreadsheets then write semicolons between the cells."""

    def number(self, column: str) -> float:
        """Returns a cell as a number. Raises InputError if it is not a number, or is ambiguous."""
        value = self.cells[column]
        try:
            return parse_number(value, self.decimal_comma) if isinstance(value, str) else float(value)
        except (TypeError, ValueError, OverflowError) as error:
            raise InputError(f"{self.where}: column {column} holds {_shorten(repr(value))}, {_reason(error)}") from None


@dataclass(frozen=True, kw_only=True)
class BadRow:
    """A row that cannot be divided into its columns, for example because a quote is not closed."""

    where: str
    problem: str
    fragments: Sequence[str]
    """The texts that may be cells, from which a caller can tell what the row is about."""


class Table:
    """Iterates over the rows of a file, or of a folder of Parquet parts. Only one is in memory, except of a single JSON list."""

    def __init__(self, uri: str, is_known: Callable[[str], bool], expected: str, holding: str = "") -> None:
        """`is_known` tells whether a name is one of the columns that the caller reads, by which the header is found.

        `expected` describes them in the message if there is no such column. Rows without the text `holding` are left out.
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
        """Iterates over all rows, and continues after a bad one. Raises InputError if the file is no such table."""
        if files.is_folder(self.uri):
            return self._rows_of_parts()
        if self.uri.lower().endswith(".parquet"):
            return self._parquet_rows(self.uri, {})
        if self.uri.lower().endswith(".json") and _begins_with_bracket(self.uri):  # its only line may be very long
            return self._json_list_rows()
        rest = lines(self.uri, keeps_zero_bytes=True)
        head = list(itertools.islice(rest, _TITLE_LINES))
        start = next((line.strip() for line in head if line.strip()), "")
        if start.startswith("[") or (self.uri.lower().endswith(".json") and not self._is_json_row(start)):
            return self._json_list_rows()
        if start.startswith("{") or self.uri.lower().endswith((".jsonl", ".ndjson")):
            return self._json_lines(itertools.chain(head, rest))
        return self._text_rows(head, rest)

    def is_plain_text(self) -> bool:
        """Whether the file is neither Parquet nor JSON by its name."""
        return not self.uri.lower().endswith((".parquet", ".json", ".jsonl", ".ndjson")) and not files.is_folder(
            self.uri
        )

    def has_header(self) -> bool:
        """Whether one of the first lines names known columns, and is no path: a list of names has no header."""
        head = list(itertools.islice(lines(self.uri), _TITLE_LINES))
        known, _, above = self._find_header(head)
        return known > 0 and "/" not in head[above]

    def _is_json_row(self, line: str) -> bool:
        """Whether a line is a whole row. An object of whole columns, which pandas writes by default, is none."""
        try:
            item = parse_json(line, self.uri)
        except InputError:
            return False
        return isinstance(item, dict) and not all(isinstance(value, dict | list) for value in item.values())

    def _text_rows(self, head: list[str], rest: Iterator[str]) -> Iterator[Row | BadRow]:
        num_known, separator, above = self._find_header(head)
        if not num_known:
            first = next((f"its first line is {_shorten(line)}" for line in head if line.strip()), "is empty")
            raise InputError(f"{self.uri}: {first}, expected {self._expected}")
        body = (line for line in itertools.chain(head[above + 1 :], rest) if self._holding in line)
        parsed = self._parse(itertools.chain([head[above]], body), separator, above)
        where, columns, problem = next(parsed)
        if problem:
            raise InputError(f"{where}: {problem}")
        self._add_columns(where, columns)

        for where, cells, problem in parsed:
            if "\0" in "".join(cells):
                problem = _ZERO_BYTE
                cells = [cell.strip("\0") for cell in cells]
            elif not problem and any(cells[len(columns) :]):
                found = f"{len(cells)} cells, but {len(columns)} columns"
                problem = f"has {found}; put texts that hold a {separator!r} into quotes"
            values = {name: cell for name, cell in zip(columns, cells) if name and cell not in _NO_VALUE}
            if problem:
                yield BadRow(where=where, problem=problem, fragments=cells)
            elif values and cells != columns:  # files that were joined repeat the header
                yield _make_row(where, values, decimal_comma=separator == ";")

    def _parse(self, text: Iterator[str], separator: str, above: int) -> Iterator[tuple[str, list[str], str]]:
        """Yields each row's location, its cells, and its problem if it has one. `above` lines were skipped before."""
        row_lines: list[str] = []
        lines_to_repeat = deque[str]()

        def read_lines() -> Iterator[str]:
            while line := lines_to_repeat.popleft() if lines_to_repeat else next(text, ""):
                row_lines.append(line)
                yield line

        def locate(line_number: int) -> str:
            return f"{self.uri}, row of {self._holding}" if self._holding else f"{self.uri}, line {line_number}"

        line_number = above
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
        """The line with most known columns: their number, their separator, and the number of lines above."""
        best = 0, ",", 0
        for above, line in enumerate(head):
            for separator in _SEPARATORS:
                cells = next(csv.reader([line[:_HEADER_LENGTH]], delimiter=separator, skipinitialspace=True), [])
                known = sum(self._is_known(cell.strip()) for cell in cells)
                if known > best[0]:
                    best = known, separator, above
        return best

    def _add_columns(self, where: str, names: list[str]) -> None:
        twice = next((name for i, name in enumerate(names) if self._is_known(name) and name in names[:i]), None)
        if twice is not None:
            raise InputError(f"{where}: names the column {twice} twice; remove one")
        self.columns |= {name: self._is_known(name) for name in names}

    def _json_list_rows(self) -> Iterator[Row | BadRow]:
        return filter(None, itertools.starmap(self._json_row, _json_list(self.uri)))

    def _json_lines(self, text: Iterator[str]) -> Iterator[Row | BadRow]:
        for number, line in enumerate(text, 1):
            where = f"{self.uri}, line {number}"
            try:
                item = parse_json(line, where) if line.strip() else {}
            except InputError as error:
                yield BadRow(where=where, problem=str(error).removeprefix(f"{where}: "), fragments=_quoted_texts(line))
                continue
            if row := self._json_row(where, item):
                yield row

    def _json_row(self, where: str, item: Any) -> Row | BadRow | None:
        """Converts a JSON value to a row. Returns None if all its cells are empty."""
        if not isinstance(item, dict):
            text = json.dumps(item)
            problem = f"holds {_shorten(text)}, expected a JSON object that maps column names to values"
            return BadRow(where=where, problem=problem, fragments=_quoted_texts(text))
        if not self.columns.keys() >= item.keys():
            self._add_columns(where, list(item))
        values = {name: value for name, value in item.items() if has_value(value)}
        return _make_row(where, values) if values else None

    def _rows_of_parts(self) -> Iterator[Row | BadRow]:
        """Reads a folder as pandas, Spark and DuckDB write it. Subfolders such as `split=train` hold the value of a column."""
        folder = files.absolute(self.uri)
        parts = list(files.list_files(folder, (".parquet",)))
        if not parts:
            raise InputError(f"{self.uri}: is a folder without Parquet files, expected a table with {self._expected}")
        for part in parts:
            pairs = re.findall(r"([^/=]+)=([^/]*)/", part.removeprefix(folder))
            yield from self._parquet_rows(part, {unquote(name): unquote(value) for name, value in pairs})

    def _parquet_rows(self, uri: str, partition: Mapping[str, str]) -> Iterator[Row | BadRow]:
        import pyarrow as pa
        import pyarrow.parquet as pq

        with files.open_input(uri) as stream:
            try:
                table = pq.ParquetFile(stream)
            except pa.ArrowInvalid as error:
                raise InputError(f"{uri}: not a Parquet file ({_shorten(str(error))})") from None
            self._add_columns(uri, list(partition))
            self._add_columns(uri, table.schema_arrow.names)
            known = [name for name in table.schema_arrow.names if self.columns[name]]
            batches = table.iter_batches(batch_size=4096, columns=known)
            for number, row in enumerate((row for batch in batches for row in batch.to_pylist()), 1):
                where = f"{uri}, row {number}"
                values = {name: value for name, value in {**partition, **row}.items() if has_value(value)}
                yield _make_row(where, values)


def rows(uri: str, columns: Sequence[str], holding: str = "") -> Iterator[Row]:
    """Rows of a table by the given names of columns: `metric_scale` finds `Metric Scale`. Others keep the names in the file.

    With `holding`, only rows that hold this text are parsed.
    """
    names = {column_name(name): name for name in columns}
    table = Table(uri, lambda name: column_name(name) in names, f"the columns {', '.join(columns)}", holding)
    for row in table:
        yield replace(row, cells={names.get(column_name(name), name): value for name, value in row.cells.items()})


def lines(uri: str, *, keeps_zero_bytes: bool = False) -> Iterator[str]:
    """The lines of a text, one at a time, with their ends. Raises InputError for a file that is not text.

    With `keeps_zero_bytes`, the caller deals with zero bytes after the first line.
    """
    with files.open_input(uri) as stream:
        start = stream.peek(4)[:4]
        if start in _SPREADSHEETS:
            raise InputError(
                f"{uri}: the file formats of spreadsheet programs are not supported; save the sheet as CSV, and pass "
                "that file instead"
            )
        encoding = _unicode_encoding(start)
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
    """File and line, and text, of every line that is neither empty nor a comment (#). Quotes around a name are removed."""
    for number, line in enumerate(lines(uri), 1):
        text = line.strip()
        if text and not text.startswith("#"):
            yield f"{uri}, line {number}", text[1:-1] if re.fullmatch(r'"[^"]*"', text) else text


def numbers(uri: str, is_header: Callable[[str], bool] | None = None) -> Float64[np.ndarray, "N C"]:
    """Rows of numbers, separated by blanks, commas or semicolons. Comments (#) and a header above them are left out.

    `is_header` tells which lines above the numbers belong to the header. By default, it is those that begin with a word.
    """
    is_header = is_header or begins_with_word
    rows: list[list[float]] = []
    for number, line in enumerate(lines(uri), 1):
        where = f"{uri}, line {number}"
        text = strip_number_line(line)
        if not text or (not rows and is_header(text)):
            continue
        words = _split_numbers(text)
        try:
            row = [parse_number(word, decimal_comma=True) for word in words]
        except ValueError as error:
            raise InputError(f"{where}: holds {_shorten(text)}, {_reason(error)}") from None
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
    """A whole text. Raises InputError if it is not text, or larger than `max_bytes`."""
    if (size := files.size(uri)) > max_bytes:
        raise InputError(f"{uri}: has {size >> 10:,} kB, expected {max_bytes >> 10:,} kB at most")
    return decode_file(files.read_bytes(uri), uri)


def decode_file(data: bytes, uri: str) -> str:
    """Decodes the content of a text file, which may begin with a byte order mark."""
    encoding = _unicode_encoding(data[:4])
    try:
        return data.decode(encoding) if encoding else decode(data, uri)
    except UnicodeError as error:
        raise InputError(f"{uri}: not valid {encoding} ({error}); save the file as UTF-8") from None


def read_json(uri: str) -> Any:
    """The content of a JSON file."""
    return parse_json(read_text(uri), uri)


def parse_json(content: str, where: str) -> Any:
    """Raises InputError if the text is not JSON, or nested too deeply."""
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
    """The items of a cell that holds a list, even one that JSON, Python or NumPy wrote as text. None for other cells."""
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
    """Lower case, letters and digits only: `Metric Scale` and `metric_scale` are the same column."""
    return "".join(letter for letter in name.lower() if letter.isalnum())


def parse_number(text: str, decimal_comma: bool = False) -> float:
    """A number with a decimal point or comma. `1,234` has two meanings, unless commas are known to separate decimals."""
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
    """Removes separators that cannot be decimal marks, as in `1,300.5` and `1 300`."""
    grouped = _GROUPED_NUMBER.fullmatch(text)
    if grouped is None:
        return text
    separator = grouped["separator"]
    has_other_decimal_mark = grouped["decimals"] is not None and grouped["decimals"][0] != separator
    return text.replace(separator, "") if has_other_decimal_mark or separator in " '" else text


def parse_numbers(text: str, decimal_comma: bool = False) -> list[float]:
    """Numbers that blanks, commas or semicolons separate. With `decimal_comma`, a lone `0,1` is one number."""
    is_one = decimal_comma and re.fullmatch(r"[-+]?\d+,\d+", text)
    words = [text] if is_one else _split_numbers(text) if text else []
    return [parse_number(word, decimal_comma=True) for word in words]


def _split_numbers(line: str) -> list[str]:
    """Commas separate numbers, unless something else does and they stand within the numbers."""
    words = re.split(r"\s*;\s*|,?\s+", line.rstrip(",; \t"))
    return words if len(words) > 1 else words[0].split(",")


def _begins_with_bracket(uri: str) -> bool:
    with files.open_input(uri) as stream:
        start = stream.read(64)
    return start.decode(_unicode_encoding(start) or "utf-8", errors="replace").lstrip().startswith("[")


def _json_list(uri: str) -> Iterator[tuple[str, Any]]:
    items = read_json(uri)
    if not isinstance(items, list):
        raise InputError(f"{uri}: expected a JSON list of objects, or one JSON object on each line (JSON Lines)")
    yield from ((f"{uri}, entry {number}", item) for number, item in enumerate(items, 1))


def _quoted_texts(broken_json: str) -> list[str]:
    """Returns the pieces between the quotes of a line, with JSON's escapes resolved."""
    texts = []
    for piece in broken_json.split('"' if '"' in broken_json else "'"):
        with contextlib.suppress(ValueError):
            texts.append(json.loads(f'"{piece.strip()}"'))
    return texts


def _describe_csv_error(error: csv.Error, num_lines: int) -> str:
    if "field limit" in str(error) and num_lines == 1:
        return f"a cell holds a longer text than the limit of {MAX_CELL:,} characters"
    return f"{error}; close every quote, and write a quote within a text twice"


def _unicode_encoding(start: bytes) -> str | None:
    """The encoding that the first bytes of a file show; None: each line has to show it."""
    for mark, encoding in _UNICODE_MARKS.items():
        if start.startswith(mark):
            return encoding
    without_mark = {(False, True): "utf-16-le", (True, False): "utf-16-be"}
    return without_mark.get((start[:1] == b"\0", start[1:2] == b"\0"))


def decode(data: bytes, where: str) -> str:
    """Text in UTF-8, else in Windows-1252, in which older spreadsheets save. Other bytes raise InputError."""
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
    for name, value in cells.items():
        if isinstance(value, str) and len(value) > MAX_CELL:
            found = f"a text of {len(value):,} characters"
            problem = f"column {name} holds {found}, expected {MAX_CELL:,} characters at most"
            return BadRow(where=where, problem=problem, fragments=list(map(str, cells.values())))
    return Row(where=where, cells=cells, decimal_comma=decimal_comma)


def _reason(error: Exception) -> str:
    """The end of a sentence about a value that is not a number."""
    if isinstance(error, OverflowError):
        return "which is too large"
    message = str(error)
    return message if message.startswith(("which", "expected")) else "expected a number"


def _shorten(text: str) -> str:
    text = " ".join(url_secrets.redact(text).split())
    return text if len(text) <= 100 else f"{text[:97]}..."
