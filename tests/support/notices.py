"""Record the notes and warnings that a test causes."""

from rlhf_cli.common import notices


def record_notices(lines=None):
    """Forget the notices so far. Returns a list, or `lines`, that gets the printed line of each new one."""
    lines = [] if lines is None else lines
    notices.install(notices.Handler(lines.append))
    return lines
