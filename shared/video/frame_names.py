"""Groups the names of images into sequences, and finds the number or the time that orders each sequence.

Usually the last number of a name counts, as in `cam1_0007.png`. Where that would tear a sequence apart, as with
`0007_640x360.png` or `20240501_120010_125.png`, the names are compared to find the counter or the clock.
"""

import contextlib
import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from datetime import datetime
from itertools import pairwise
from statistics import median

Numbered = dict[str, float]
"""The frame number or the time of each image, by its name."""

_NUMBERED = re.compile(r"(?P<before>.*?)(?P<number>\d+(\.\d+)?)(?P<after>\D*)")
"""Splits a name at its last number, which may be a time stamp, as in 1305031102.175304.png."""
_NUMBER = re.compile(r"\d+(?:\.\d+)?")
_DATE = r"(?P<date>(?:19|20)\d\d\D?\d\d\D?\d\d)\D{0,4}"
_TIME = r"(?P<time>[0-2]\d\D?[0-5]\d\D?[0-5]\d)"
_FINAL_CLOCK = re.compile(r"(?<!\d)(?P<date>(19|20)\d{6})[-_T]?(?P<time>\d{6})(?P<fraction>\.\d+|\d{3})?\D*$")
"""Matches a date and time as in 20240131_235959.jpg, whose next second is not the next number."""
_CLOCKS = (
    re.compile(rf"(?<!\d){_DATE}{_TIME}(?:\D?(?P<fraction>\d+))?"),
    re.compile(r"(?<!\d)(?P<epoch>1\d{9})\D(?P<fraction>\d+)"),
    re.compile(rf"(?<!\d)(?!00\d){_TIME}\D(?P<fraction>\d+)"),
)
"""Times with a date, in Unix seconds, and without a date. Six digits that begin with 00 are a padded counter."""
_DAY_OR_MONTH = r"\d\d|\d(?!\d)|(?i:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)"
_OTHER_DATE = re.compile(
    rf"(?<!\d)(?P<first>{_DAY_OR_MONTH})(?P<separator>[-_. ]?)(?P<second>{_DAY_OR_MONTH})(?P=separator)"
    rf"(?P<third>(?:19|20)?\d\d)(?!\D20\d\d\D)(?=\D{{1,4}}{_TIME})"
)
"""Matches a date before a time, in one of the `_OTHER_DATE_FORMATS`."""
_OTHER_DATE_FORMATS = ("%d %m %Y", "%m %d %Y", "%d %b %Y", "%b %d %Y", "%y %m %d", "%d %m %y", "%m %d %y")


def template(name: str) -> str:
    """Removes a file name's suffix and replaces each number by `*`, so that `cam1_0007.png` gives `cam*_*`."""
    return _NUMBER.sub("*", os.path.splitext(name)[0])


def prefix(name: str) -> str | None:
    """Returns the text before the last number of a file name, or None if the name has no number."""
    parts = _NUMBERED.fullmatch(name)
    return None if parts is None else parts["before"]


def find_sequences(names: Iterable[str]) -> dict[str, Numbered]:
    """Groups image file names into sequences, and orders each by the frame numbers or times in its names.

    Returns {pattern: {name: number}}, with patterns such as `frame-*.color`. Names without a number get the pattern "".
    """
    sequences: dict[str, Numbered] = defaultdict(dict)
    by_template = _group(names, template)

    # A group with fewer images than this consists of stray files.
    min_frames = max([3, *(len(similar) / 2 for similar in by_template.values())])
    for name_template, similar in by_template.items():
        # Usually the last number counts the frames. If it splits the names into fragments, another one may.
        by_pattern = _group(similar, _last_number_pattern)
        sizes = sorted(map(len, by_pattern.values()))
        is_fragmented = 2 * sizes[-1] <= len(similar) or max(sizes[:-1], default=0) > 1
        if is_fragmented and len(similar) >= min_frames:
            numbered = _number_by_clock(similar) or _number_by_other_date(similar) or _number_by_counter(similar)
            if numbered:
                sequences[name_template] = numbered
                continue
        for pattern, members in by_pattern.items():
            sequences[pattern] |= {name: _last_number(name) for name in members}

    return {
        pattern: dict(sorted(numbered.items(), key=lambda item: item[::-1])) for pattern, numbered in sequences.items()
    }


def _group(names: Iterable[str], key: Callable[[str], str]) -> dict[str, list[str]]:
    groups = defaultdict(list)
    for name in names:
        groups[key(name)].append(name)
    return groups


def _last_number_pattern(name: str) -> str:
    parts = _NUMBERED.fullmatch(name)
    return "" if parts is None else f"{parts['before']}*{parts['after'].rpartition('.')[0]}"


def _last_number(name: str) -> float:
    """Returns the last number in a file name, or 0 if it has none. A date with a time is converted to seconds."""
    if clock := _FINAL_CLOCK.search(name):
        with contextlib.suppress(ValueError):
            return _whole_seconds(clock) + float(f"0.{(clock['fraction'] or '').lstrip('.')}")
    parts = _NUMBERED.fullmatch(name)
    return 0.0 if parts is None else float(parts["number"])


def _number_by_other_date(names: list[str]) -> Numbered | None:
    """Maps file names to sortable numbers by timestamps such as `14-05-2024_120010`, which do not begin with YYYY.

    Returns None unless all names have such a timestamp, and the timestamps order them as one sequence.
    """
    matches = list(filter(None, map(_OTHER_DATE.search, names)))
    if len(matches) < len(names):
        return None

    written_dates = {match[0]: " ".join(match.group("first", "second", "third")) for match in matches}
    readings = []
    for date_format in _OTHER_DATE_FORMATS:
        with contextlib.suppress(ValueError):
            readings.append({text: datetime.strptime(fields, date_format) for text, fields in written_dates.items()})
    if not readings:
        return None

    # 05-06-2024 has two readings. In the right one, the days of a recording are closest together.
    dates = min(readings, key=lambda reading: max(reading.values()) - min(reading.values()))
    original_names = {match.string.replace(match[0], f"{dates[match[0]]:%Y%m%d}", 1): match.string for match in matches}
    numbered = _number_by_clock(list(original_names))
    return numbered and {original_names[name]: number for name, number in numbered.items()}


def _number_by_counter(names: list[str]) -> Numbered | None:
    """Maps file names to frame numbers, taken from the first number that varies, as in `0007_640x360.png`.

    Returns None unless that number is unique to each name. It also returns None if a later number alternates among a
    few values, as the IDs of several cameras do.
    """
    rows = sorted((tuple(map(float, _NUMBER.findall(name))), name) for name in names)
    varying = [column for column in zip(*(numbers for numbers, _ in rows)) if len(set(column)) > 1]
    if not varying or len(set(varying[0])) < len(names):
        return None

    later = list(zip(*varying[1:]))
    num_changes = sum(before != after for before, after in pairwise(later))
    if num_changes > 2 * len(set(later)):
        return None
    return {name: number for (_, name), number in zip(rows, varying[0])}


def _number_by_clock(names: list[str]) -> Numbered | None:
    """Maps file names to the timestamps in them, or to a frame counter that follows the timestamp.

    Returns None unless the names form one sequence, with valid timestamps in the same format after the same prefix.
    """
    for pattern in _CLOCKS:
        clocks = [clock for name in names if (clock := pattern.search(name))]
        if len(clocks) == len(names) and len({clock.string[: clock.start()] for clock in clocks}) == 1:
            with contextlib.suppress(ValueError):  # the digits only look like a date
                return _number_by_counter_after(clocks) or _number_by_time(clocks)
    return None


def _number_by_counter_after(clocks: list[re.Match[str]]) -> Numbered | None:
    """Maps file names to the number after their date and time, if it keeps rising like a frame counter; else None."""
    if "date" not in clocks[0].groupdict():
        return None
    rows = sorted((_whole_seconds(clock), _last_number(clock.string), clock.string) for clock in clocks)
    is_rising = all(before[1] < after[1] for before, after in pairwise(rows))
    return {name: number for _, number, name in rows} if is_rising else None


def _number_by_time(clocks: list[re.Match[str]]) -> Numbered | None:
    """Maps file names to their timestamps, in units of the last digit, such as milliseconds.

    `clocks` holds the match of the timestamp in each name. Returns None if a time repeats, if the names seem to come
    from several cameras, or if the digits after the seconds look like a counter rather than a fraction.
    """
    endings = {os.path.splitext(clock.string)[0][clock.end() :] for clock in clocks}
    if 1 < len(endings) <= len(clocks) / 2:  # the names of several cameras
        return None

    ticks_per_second = 10 ** max(len(clock["fraction"] or "") for clock in clocks)
    fractions = [int(clock["fraction"] or 0) for clock in clocks]
    ticks = [_whole_seconds(clock) * ticks_per_second + fraction for clock, fraction in zip(clocks, fractions)]

    steps = [after - before for before, after in pairwise(sorted(ticks))]
    is_fraction = len(set(fractions)) == 1 or (2 * max(fractions) >= ticks_per_second and median(steps) > 1)
    return {clock.string: float(tick) for clock, tick in zip(clocks, ticks)} if is_fraction and all(steps) else None


def _whole_seconds(clock: re.Match[str]) -> int:
    digits = {name: re.sub(r"\D", "", text or "") for name, text in clock.groupdict().items()}
    if "epoch" in digits:
        return int(digits["epoch"])
    return int(datetime.fromisoformat(f"{digits.get('date', '19700101')}T{digits['time']}Z").timestamp())
