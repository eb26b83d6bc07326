"""The back-off between the attempts of `tenacity`, for storage and for servers. Import this module late."""

import random
from typing import cast

import tenacity


def choose_wait(state: tenacity.RetryCallState, first_s: float, max_s: float, patience_s: float) -> float:
    """Returns the seconds until the next attempt, which starts `patience_s` after the first one at the latest.

    The wait doubles from `first_s` to `max_s`, with 50 % jitter. A server may ask for more with `Retry-After`.
    """
    back_off_s = tenacity.wait_exponential(multiplier=first_s, max=max_s)(state) * random.uniform(0.5, 1.5)
    asked_s = getattr(last_error(state), "retry_after_s", 0.0)
    return max(0.0, min(max(back_off_s, asked_s), patience_s - elapsed(state)))


def last_error(state: tenacity.RetryCallState) -> OSError:
    assert state.outcome is not None
    return cast(OSError, state.outcome.exception())


def elapsed(state: tenacity.RetryCallState) -> float:
    """Returns the seconds from the start of the first attempt to the end of the last."""
    return state.seconds_since_start or 0.0
