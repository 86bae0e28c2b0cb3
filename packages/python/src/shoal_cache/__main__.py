"""The `shoal` command, which runs the binary of this package."""

import os
import signal
import subprocess
import sys

from ._server import binary


def main() -> None:
    command = [binary(), *sys.argv[1:]]
    try:
        if sys.platform == "win32":
            # Windows cannot replace a process. Ctrl-C reaches the server too, so wait for its exit.
            signal.signal(signal.SIGINT, lambda *_: None)
            sys.exit(subprocess.call(command))
        os.execvp(command[0], command)
    except OSError as error:
        sys.exit(f"shoal: cannot run {command[0]}: {error.strerror}")


if __name__ == "__main__":
    main()
