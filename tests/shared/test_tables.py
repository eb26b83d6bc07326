"""A table that was saved in another way gives the same rows, or a sentence that names the file and the cause."""

import csv
import io
import random
import re
from pathlib import Path

import numpy as np
import pytest

from worldreel.shared import tables
from worldreel.shared.errors import InputError

TABLES = {
    "list of videos": """name,caption,aesthetic
a.mp4,A man walks,5.25
café b.mp4,"Two dogs, one of them läuft; “fast”",0.125
c.mp4,"It says ""stop""
and stops",1234.5
""",
    "cameras of BEDLAM": """name,x,yaw,focal_length
seq_0000,-12.5,0.03125,36
seq_0001,0,-1e-05,36.5
""",
    "metadata of OmniWorld": """UID,Game,Metric Scale
ffffffffffff,a,1
0a1b2c3d4e5f,b,40.25
""",
}


def save_in_random_dialect(rows: list[list[str]], rng: random.Random) -> tuple[str, bytes]:
    """Writes rows as CSV with a random separator, encoding and layout. Returns (description, bytes)."""
    separator = rng.choice(",;\t")
    line_end = rng.choice(("\n", "\r\n", "\r"))
    encoding = rng.choice(("utf-8", "utf-8-sig", "utf-16", "utf-16-le"))
    restyle = rng.choice((str, str.upper, str.title, " {} ".format))
    quirks = {
        name: rng.random() < 0.3
        for name in ("title", "sep", "empty rows", "empty column", "spaces", "order", "decimal comma")
    }

    header = [restyle(name) for name in rows[0]]
    body = rows[1:]
    if quirks["decimal comma"] and separator == ";":
        body = [[re.sub(r"^(-?\d+)\.(\d+)$", r"\1,\2", cell) for cell in row] for row in body]
    lines = [header, *body]
    if quirks["order"]:
        lines = [line[::-1] for line in lines]
    if quirks["spaces"]:
        lines = [[f" {cell} " for cell in line] for line in lines]
    if quirks["empty column"]:
        lines = [[*line, ""] for line in lines]
    if quirks["title"]:
        lines = [["My table", "", ""], ["", "", ""], *lines]
    if quirks["empty rows"]:
        lines = [*lines[:-1], ["", "", ""], lines[-1], ["", "", ""], [" "]]

    file = io.StringIO()
    quoting = rng.choice((csv.QUOTE_MINIMAL, csv.QUOTE_ALL))
    csv.writer(file, delimiter=separator, lineterminator=line_end, quoting=quoting).writerows(lines)
    text = f"sep={separator}{line_end}" * quirks["sep"] + file.getvalue()
    description = (
        f"{separator!r} {encoding} {line_end!r} {header[0]!r} {[name for name, done in quirks.items() if done]}"
    )
    return description, text.encode(encoding)


@pytest.mark.parametrize("table", TABLES.values(), ids=TABLES)
def test_csv_gives_the_same_rows_in_any_encoding_separator_and_layout(table: str, tmp_path: Path) -> None:
    rng = random.Random(0)
    path = tmp_path / "table.csv"
    names, *body = clean = list(csv.reader(io.StringIO(table)))
    numeric_columns = [name for place, name in enumerate(names) if re.fullmatch(r"[-.\de]+", body[0][place])]

    for _ in range(70):
        description, data = save_in_random_dialect(clean, rng)
        path.write_bytes(data)
        rows = list(tables.rows(str(path), names))
        assert [[row.cells[name] for name in names if name not in numeric_columns] for row in rows] == [
            [cell for name, cell in zip(names, line) if name not in numeric_columns] for line in body
        ], description
        assert [[row.number(name) for name in numeric_columns] for row in rows] == [
            [float(cell) for name, cell in zip(names, line) if name in numeric_columns] for line in body
        ], description


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"name,caption\na.mp4,A man, walking\n", "line 2: has 3 cells, but 2 columns; put texts that hold a ','"),
        (b'name,caption\na.mp4,"A man\nb.mp4,B\n', "line 2: unexpected end of data; close every quote"),
        (b"name,name\na.mp4,b.mp4\n", "line 1: names the column name twice"),
        (b"a.mp4,A man walks\n", "its first line is a.mp4,A man walks, expected the columns name, caption"),
        (b"", "is empty, expected the columns"),
        ("name,caption\na.mp4,café\n".encode("cp1252"), "line 2: the text is not UTF-8; save the file as UTF-8"),
        ("name,caption\na.mp4,人走路\n".encode("gbk"), "line 2: the text is not UTF-8"),
        ("name,caption\na.mp4,A man\n".encode("utf-16")[:-1], "the text is not UTF-8"),
        ("name,caption\na.mp4,Der Bär läuft \xc3".encode()[:-1], "line 2: the text is not UTF-8"),
        (b"name,caption\na.mp4,\0\0\0\n", "line 2: holds a zero byte"),
        (b"PK\x03\x04rest of a workbook", "save the sheet as CSV"),
        (
            b"name,caption\na.mp4," + b"word " * 28_000 + b"\n",
            "holds a longer text than the limit of 100,000 characters",
        ),
        (b"name,caption\na.mp4," + b"word " * 24_000 + b"\n", "caption holds a text of 119,999 characters"),
        (b"name,caption\na.mp4," + b"word " * 280_000 + b"\n", "line 2: is longer than 1,000,000 characters"),
        (b'{"name": "a.mp4"}\n', 'its first line is {"name": "a.mp4"}, expected the columns'),
    ],
)
def test_malformed_table_is_rejected_with_its_file_and_line(tmp_path: Path, content: bytes, message: str) -> None:
    path = tmp_path / "list.csv"
    path.write_bytes(content)
    with pytest.raises(InputError, match=str(path)) as refusal:
        list(tables.rows(str(path), ("name", "caption")))
    assert message in str(refusal.value)
    assert "\n" not in str(refusal.value)
    assert len(str(refusal.value)) < 400


@pytest.mark.parametrize(
    ("line", "message"),
    [('{"name": ', "not JSON"), ("[" * 100_000, "the JSON is nested too deeply"), ("7", "holds 7, expected a JSON")],
    ids=["cut", "nested", "number"],
)
def test_malformed_json_line_is_rejected_with_its_number(tmp_path: Path, line: str, message: str) -> None:
    path = tmp_path / "list.jsonl"
    path.write_text(f'{{"name": "a.mp4"}}\n{line}\n')
    with pytest.raises(InputError, match=f"line 2: {message}"):
        list(tables.rows(str(path), ("name",)))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("text", ['[{"name": "é"},\n{"name": "b"}]', '\n{"name": "é"}\n{"name": "b"}'])
@pytest.mark.parametrize("name", ["list.json", "list.jsonl"])
def test_json_file_holds_a_list_or_one_row_on_each_line(tmp_path: Path, name: str, text: str, encoding: str) -> None:
    path = tmp_path / name
    path.write_text(text, encoding)
    assert [row.cells["name"] for row in tables.rows(str(path), ("name",))] == ["é", "b"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_list_of_names_drops_comments_quotes_and_empty_lines(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "names.txt"
    path.write_text('# mine\n café.mp4 \n\n"a, b.mp4"\n', encoding, newline="\r\n")
    assert [name for _, name in tables.names(str(path))] == ["café.mp4", "a, b.mp4"]


def test_name_that_is_not_utf8_is_refused_unless_the_caller_takes_raw_bytes(tmp_path: Path) -> None:
    path = tmp_path / "names.txt"
    path.write_bytes(b"a.mp4\ncaf\xe9.mp4\n")

    assert [name for _, name in tables.names(str(path), keeps_raw_bytes=True)] == ["a.mp4", "caf\udce9.mp4"]
    with pytest.raises(InputError, match="line 2: the text is not UTF-8"):
        list(tables.names(str(path)))


@pytest.mark.parametrize("cell", ["['a', 'b']", '["a", "b"]', "['a' 'b']", "['a'\n 'b']"])
def test_texts_of_a_list_in_a_cell_stay_apart(cell: str) -> None:
    assert tables.parse_list(cell) == ["a", "b"]


def test_repeated_header_of_concatenated_csv_files_is_skipped(tmp_path: Path) -> None:
    path = tmp_path / "list.csv"
    path.write_text("name,caption\na.mp4,A man\nname,caption\nb.mp4,Two dogs\n")
    assert [row.cells["name"] for row in tables.rows(str(path), ("name", "caption"))] == ["a.mp4", "b.mp4"]


def test_decimal_comma_is_rejected_if_it_could_separate_thousands(tmp_path: Path) -> None:
    path = tmp_path / "list.csv"
    path.write_text('name,aesthetic\na.mp4,"5,25"\nb.mp4,"5,250"\n')
    first, second = tables.rows(str(path), ("name", "aesthetic"))
    assert first.number("aesthetic") == 5.25
    with pytest.raises(InputError, match=r"line 3: column aesthetic holds '5,250', which is ambiguous"):
        second.number("aesthetic")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("separator", [" ", "   ", "\t", ",", ", ", ";", " ; "])
@pytest.mark.parametrize("head", ["", "# größer\n# time x y\n\n", "time x y\n", "time,x,y\r\n"])
def test_number_file_is_parsed_despite_comments_headers_and_blank_lines(
    tmp_path: Path, encoding: str, separator: str, head: str
) -> None:
    path = tmp_path / "poses.txt"
    rows = [[1305031102.1753, -1.5, 2e-3], [1305031102.2086, 0.25, 4]]
    lines = [f"{separator.join(map(repr, row))}  # frame\n" for row in rows]
    path.write_bytes((head + "\n\n".join(lines) + "\n \n").encode(encoding))
    np.testing.assert_array_equal(tables.numbers(str(path)), rows)


def test_number_file_rejects_a_row_with_a_word_or_too_few_values(tmp_path: Path) -> None:
    path = tmp_path / "poses.txt"
    path.write_text("time x\n1 2\n3 lost\n")
    with pytest.raises(InputError, match="line 3: holds 3 lost, expected a number"):
        tables.numbers(str(path))

    path.write_text("1 2\n3\n")
    with pytest.raises(InputError, match="line 2: has 1 numbers, expected 2 as above"):
        tables.numbers(str(path))


@pytest.mark.parametrize(("decimal_comma", "expected"), [(False, [0.0, 1.0]), (True, [0.1])])
def test_a_single_comma_separates_numbers_unless_the_table_has_decimal_commas(decimal_comma, expected):
    assert tables.parse_numbers("0,1", decimal_comma) == expected


@pytest.mark.parametrize("decimal_comma", [False, True])
@pytest.mark.parametrize("text", ["1,300,000", "1.300.000", "1,300.5", "1.300,5", "1 300", "1\xa0300,5", "1'300"])
def test_number_with_thousands_separators_is_refused(text: str, decimal_comma: bool) -> None:
    with pytest.raises(InputError, match="expected a number without thousands separators"):
        tables.parse_number(text, decimal_comma)


@pytest.mark.parametrize("line", ["1;1.012.345", "1;-1,012,345", "1;1 012,5", "#N/A;1"])
def test_number_file_rejects_a_cell_that_a_spreadsheet_has_damaged(tmp_path: Path, line: str) -> None:
    path = tmp_path / "poses.txt"
    path.write_text(f"1300000.5;0.9\n100,200\n{line}\n")

    with pytest.raises(InputError, match=r"line 3: .*expected a number"):
        tables.numbers(str(path))


def test_list_of_numbers_refuses_decimals_that_a_spreadsheet_has_turned_into_millions() -> None:
    with pytest.raises(InputError, match="without thousands separators"):
        tables.parse_numbers("0.1 1.012.345")


@pytest.mark.parametrize("uri", ["https://example.org/videos.jsonl?signature=a", "which?.jsonl"])
def test_a_query_is_no_part_of_the_suffix_of_a_web_address(uri: str) -> None:
    assert not tables.Table(uri, lambda _: True, expected="").is_plain_text()


def test_a_matrix_may_have_semicolons_between_its_rows_and_spaces_within_them() -> None:
    assert tables.parse_numbers("500 0 320; 0 500 240; 0 0 1") == [500, 0, 320, 0, 500, 240, 0, 0, 1]
