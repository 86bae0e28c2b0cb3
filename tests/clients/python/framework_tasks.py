"""What the workers of framework_suite.py run. A module of its own, as workers import it by name."""

attempts = {}


def double(number):
    return 2 * number


def once_bitten(name):
    attempts[name] = attempts.get(name, 0) + 1
    if attempts[name] < 2:
        raise ValueError("not yet")
    return attempts[name]


def fails():
    raise ValueError("never")
