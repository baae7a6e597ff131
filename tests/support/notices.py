"""Record the notes and warnings that a test causes."""

from rlhf_cli.common import notices


class Recorder(notices.Handler):
    """Also shows the notices that a run only logs."""

    def emit(self, notice, defer=False):
        if notice.kind.severity == notices.LOGGED and notice.key not in self._notices:
            self._show(notice.text)
        super().emit(notice, defer)


def record_notices(lines=None):
    """Forget the notices so far. Returns a list, or `lines`, that gets the printed line of each new one."""
    lines = [] if lines is None else lines
    notices.install(Recorder(lines.append))
    return lines
