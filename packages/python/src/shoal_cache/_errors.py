"""The exceptions of this package, and the log for failures that it works around."""

import logging

log = logging.getLogger("shoal_cache")


class Error(Exception):
    """A request failed. This is the base of the package's other exceptions."""


class Unavailable(Error):
    """No node answered. A write may or may not have taken effect."""


class AccessDenied(Error):
    """The password is wrong, or the user lacks a right."""


class OutOfMemory(Error):
    """The server is full and can evict nothing."""


class ReadOnly(Error):
    """The server takes no writes for now: it cannot save to its disk, or it follows another server."""


class ServerError(Error):
    """A local server could not start, or could not do what it was told."""


class Conflict(Error):
    """Another client has locked or changed the key. Users of the package never see this."""


CANNOT_STORE = (Unavailable, OutOfMemory, ReadOnly)
"""The failures that say nothing against the request, so that a caller may go on without the cache."""
