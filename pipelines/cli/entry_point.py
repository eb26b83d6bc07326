"""Runs a command as a process: sets its environment, handles signals, and turns errors into messages."""

import atexit
import os
import sys
from contextlib import suppress

from ...shared.errors import InputError, StorageError
from ...shared.process import messages, signals, terminal
from .common import UsageError, app

_INTERRUPTED = 130
"""The exit status that Typer gives for KeyboardInterrupt."""


def main() -> None:
    """Runs the `worldreel` command line, flushes the output, and exits without Python's normal shutdown.

    During a normal shutdown, native threads of libraries that are still starting sometimes abort the process.
    """
    status = 1
    os.environ["PYTHONSAFEPATH"] = "1"  # no process that we start imports a `random.py` from the working directory
    # torch's threads spin while they wait. If another program takes one core, that slows small networks tenfold.
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")

    def exit_at_once() -> None:
        with suppress(OSError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(status)

    atexit.register(exit_at_once)  # registered before any library is loaded, so it is called last
    messages.LOGGER.propagate = False  # some libraries give the root logger a handler, which would repeat each note
    terminal.escape_unprintable()
    status = run()
    sys.exit(status)


def run() -> int:
    """Runs the command in `sys.argv`, and returns its exit status.

    Bad input and storage errors give a message on standard error, without a traceback.
    """
    messages.show()
    try:
        if {"--help", "--version"}.isdisjoint(sys.argv):
            from ...shared.process import system  # psutil would slow down `--help`

            system.check_supported()
        with signals.on_termination(_interrupt):
            status = app(prog_name="worldreel", standalone_mode=False)
    except SystemExit as exit_request:
        return exit_request.code if isinstance(exit_request.code, int) else 1
    except UsageError as error:
        message = error.format_message().rstrip(".")
        if message:  # empty if a command without arguments has printed its help
            command = error.ctx.command_path if error.ctx else "worldreel"
            sentence = f"{message[0].lower()}{message[1:]}; see `{command} --help`"
            messages.error(": ".join([*command.split()[1:], sentence]))
        return error.exit_code
    except (InputError, StorageError) as error:
        messages.error(str(error))
        return 1
    except OSError as error:
        messages.error(f"{error.filename or 'input or output'}: {error.strerror or error}")
        return 1

    if status == _INTERRUPTED:
        messages.error("interrupted; run the same command again to resume")
    return status or 0


def _interrupt() -> None:
    """Handles SIGTERM and SIGHUP like Ctrl-C. The trainer installs its own handler, to save a checkpoint first.

    Spot machines and containers get SIGTERM when they are stopped. By default, a container's main process ignores it.
    """
    raise KeyboardInterrupt
