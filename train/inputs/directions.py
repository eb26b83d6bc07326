"""Swaps left and right in a prompt, and decides whether the result is sure to describe the mirrored video.

"Left" and "right" often name no direction, as in "he left right after lunch". They therefore count as directions only
in known phrases. Mistaking a direction for something else costs one augmented sample, but the opposite mistake trains
on a false caption.
"""

import re

_PAIRS = (
    ("left", "right"),
    ("leftward", "rightward"),
    ("leftwards", "rightwards"),
    ("leftmost", "rightmost"),
    ("cw", "ccw"),
    ("clockwise", "counterclockwise"),
)
_OPPOSITES = dict(_PAIRS) | {second: first for first, second in _PAIRS}
_OPPOSITES |= dict.fromkeys(("counter-clockwise", "anticlockwise", "anti-clockwise"), "clockwise")
_SWAPPED_WORD = re.compile(rf"(?<![a-z])({'|'.join(_OPPOSITES)})(?![a-z])", re.IGNORECASE | re.ASCII)


def _one_of(words: str) -> str:
    """Returns a pattern that matches any of these space-separated patterns as a whole word."""
    return rf"\b(?:{'|'.join(words.split())})\b"


_SIDE = _one_of("left right")
_DETERMINER = _one_of(r"the his her its their my your our \w+'s")
_REGION = _one_of("upper lower top bottom front rear")
_PREPOSITION = _one_of("to towards? on from at")
_ADVERB = _one_of("slowly quickly slightly gently smoothly steadily sharply gradually")
_SIDED_NOUN = _one_of(
    "side edge corner half third foreground background lane wall hand arm leg foot knee shoulder elbow wrist "
    "eye ear cheek paw"
)
_MOTION_VERB = _one_of(
    "(?:pan|turn|orbit|roll|drift|walk|run|swim|shift|veer|lean|tilt|swing)(?:s|[nm]?ing|n?ed) "
    "(?:mov|slid|glid|driv|rotat|curv|bounc)(?:es|ing|ed) flies flying facing heading"
)
_CLAUSE_END = rf"\s*(?:[.,;:!?()]|$)| (?:and|while|revealing|showing|to reveal|to show|to follow|{_ADVERB})\b"
_NOUN_END = _CLAUSE_END + "| " + _one_of(r"of(?!\sway) is are a an the in on at as with across along there to\sthe")

_DIRECTION_PHRASES = (
    r"\b(?:left|right)(?:wards?|most)\b",
    r"(?<!counter )(?<!anti )(?<!contra )(?<!- )(?<!-)\b(?:counter-?|anti-?)?clockwise\b",
    rf"{_SIDE}[ -]to[ -]{_SIDE}",
    rf"{_SIDE} (?:and|or) {_SIDE}(?={_CLAUSE_END})",
    rf"{_PREPOSITION} (?:the )?{_DETERMINER} (?:far )?{_SIDE}(?={_NOUN_END})",
    rf"\b(?:in|{_PREPOSITION}) the {_REGION}[ -]{_SIDE}(?={_NOUN_END})",
    rf"{_DETERMINER} (?:{_REGION}[ -])?{_SIDE}[ -]{_SIDED_NOUN}",
    rf"{_MOTION_VERB} (?:{_ADVERB} )?{_SIDE}(?={_CLAUSE_END})",
    rf"(?:^|(?<=[:,] ))(?:(?:truck|pan|orbit) {_SIDE}|roll c?cw)(?=[,.]|$)",  # the option `motion_words` writes these
)
_DIRECTION = re.compile("|".join(_DIRECTION_PHRASES))

_QUANTITY = _one_of(r"there has have had only no few many couple just some several with two three four five \d+")
_OTHER_MEANING = re.compile(
    rf"{_QUANTITY}[^.,;]* (?:pans|turns|rolls|moves|runs|slides|flies) left\b"  # "there are two rolls left"
    r"|\b(?:who|that|which|only)\b[^.,;]*(?:ing|ed) left\b"  # "the man who was driving left"
    r"|\b(?:clock|engine|machine|everything|nothing|finally) \w+ right\b"
    r"|(?:\bnot|n't|\bnever) \w+ right\b|\bright\b.*\bwrong\b|\bwrong\b.*\bright\b"
    r"|right[ -](?:side[ -](?:up|out|facing|of history|of the (?:law|argument|debate))|hand "
    r"(?:wo)?man)\b|\boff on the right foot"
)
"""Phrases that look like directions, but are none."""
_DEPENDS_ON_SIDES = re.compile(
    _one_of(
        r"left(?!over)\w* right\w* \w*clock[\s-]?wise c?cw l\W*(?:to\W*)?r "
        r"r\W*(?:to\W*)?l [lr]hs starboard port\W?side to\sport "
        r"(?!cleft)\w+left (?!(?:b|f|up|al|out|down|copy|\w*w)right)\w+right "  # "topleft", "PanRight"
        r"(?:north|south)?(?:east|west)(?:wards?|bound|erly)? o'clock southpaw (?:driver|passenger)(?:'s)?\Wside"
    )
)
_WRITING = re.compile(
    r"""["<>]|(?<!\w)'\w|""" + _one_of("reads says saying spell(?:s|ing) written text words? letters subtitles?")
)
"""Signs that a prompt quotes writing in the frames, which cannot be read in a mirror."""

_ENGLISH = re.compile(
    r"^an? |\b(?:camera|objects): |"
    + _one_of(r"the and with from this that it its his her their are while through into left right \w{3,}ing")
)
_FOREIGN_SIDE = re.compile(
    _one_of(
        r"link(?:s|e[mnrs])\w* linke recht\w* gauche droite? izquierd\w+ derech\w+ "
        r"esquer\w+ direit\w+ sinistr\w+ destr[aoei] "
        r"\w*uhrzeiger\w* \w*orario \w*horaire venstre bal(?:ra)? jobb\w* lew[aoe]j? praw[aoe]j? kaliwa "
        r"(?:ke|di)?(?:kiri|kanan)"
    )
)
"""Left and right in languages whose sentences can pass for English by `_ENGLISH`."""
_FRAME_RATE = re.compile(r" ?\(\d+ frames a second\)$")
_PLAIN_PUNCTUATION = str.maketrans("_\u2019\u2013\u2014", " '--")


def can_swap(prompt: str) -> bool:
    """Checks whether a prompt with "left" and "right" swapped can be trusted to describe the flipped video.

    This heuristic accepts an empty prompt, and an English one that quotes no writing and refers to sides only in known
    phrases, such as "pans left".
    """
    text = _FRAME_RATE.sub("", " ".join(prompt.lower().translate(_PLAIN_PUNCTUATION).split()))
    if not text:
        return True
    is_english = text.isascii() and _ENGLISH.search(text) and not _FOREIGN_SIDE.search(text)
    if not is_english or _WRITING.search(text) or _OTHER_MEANING.search(text):
        return False
    return not _DEPENDS_ON_SIDES.search(_DIRECTION.sub(" ", text))


def swap(prompt: str) -> str:
    """Replaces each word for a horizontal direction with its opposite, and keeps its capitalization."""
    return _SWAPPED_WORD.sub(_opposite, prompt)


def _opposite(match: re.Match[str]) -> str:
    word = match[0]
    opposite = _OPPOSITES[word.lower()]
    if word.isupper():
        return opposite.upper()
    return opposite.capitalize() if word.istitle() else opposite
