"""The load of the benchmark's row for Celery: adds tasks one by one, while a worker with default settings runs them.

    python celery_load.py PORT

The server is both the broker and the store of results. Each line of the input is a number of tasks, and is answered with "done"
when their results have been read.
"""

import os
import subprocess
import sys
from pathlib import Path

from celery import Celery

# The worker imports this module, too. Both find the server in the environment.
celery = Celery("celery_load")


@celery.task(name="send")
def send(number):
    return number


def main():
    os.environ["CELERY_BROKER_URL"] = os.environ["CELERY_RESULT_BACKEND"] = f"redis://127.0.0.1:{sys.argv[1]}/0"
    quiet = "-Wignore:You're running the worker with superuser privileges"
    command = [sys.executable, quiet, "-m", "celery", "-q", "-A", "celery_load", "worker"]
    with subprocess.Popen(command, cwd=Path(__file__).parent, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL) as worker:
        try:
            for line in sys.stdin:
                results = [send.delay(number) for number in range(int(line))]
                if [result.get(timeout=120) for result in results] != list(range(len(results))):
                    sys.exit("Celery's results are wrong")
                print("done", flush=True)
        finally:
            worker.terminate()


if __name__ == "__main__":
    main()
