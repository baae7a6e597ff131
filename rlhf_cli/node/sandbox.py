"""The bubblewrap sandbox in which generated code runs."""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

# All that a program finds in its environment. Thread pools and malloc arenas would use up its address space.
ENVIRONMENT = {
    "PATH": "/usr/bin:/bin",
    "HOME": "/",
    "LANG": "C.UTF-8",
    "PYTHONHASHSEED": "0",
    "PYTHONINTMAXSTRDIGITS": "0",
    "PYTHONNOUSERSITE": "1",
    "PYTHONDONTWRITEBYTECODE": "1",
    "MALLOC_ARENA_MAX": "1",
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
}
NAMESPACE_ADVICE = (
    "bubblewrap needs unprivileged user namespaces. On Ubuntu 24.04 AppArmor restricts them: install the"
    " package apparmor-profiles, copy /usr/share/apparmor/extra-profiles/bwrap-userns-restrict to /etc/apparmor.d and"
    " load it with `sudo apparmor_parser -r`. In Docker, pass --security-opt seccomp=unconfined"
    " --security-opt apparmor=unconfined. In Kubernetes, set seccompProfile and appArmorProfile to type Unconfined in"
    " the container's securityContext. Elsewhere, check `sysctl user.max_user_namespaces"
    " kernel.unprivileged_userns_clone kernel.apparmor_restrict_unprivileged_userns`. Where you cannot change these,"
    " run the tests on another node behind a source of type http"
)
SANDBOXED = Path(__file__).parents[1] / "reward" / "code" / "sandboxed"
MOUNT_POINT = "/rlhf"  # of SANDBOXED
SCRATCH_BYTES = 64 << 20
# Imports the package without its parents, which need torch. The working directory must not be on the path.
BOOTSTRAP = """
import sys
sys.path[:] = filter(None, sys.path)
package = sys.modules["rlhf_cli.reward.code.sandboxed"] = type(sys)("sandboxed")
package.__path__ = [sys.argv.pop()]
from rlhf_cli.reward.code.sandboxed.main import main
main()
"""


def python_command(role: str, seconds: int, megabytes: int, sandbox: list[str]) -> list[str]:
    """The command that runs `sandboxed/main.py` with these limits. `sandbox` is `bubblewrap()`, or empty for none."""
    package = MOUNT_POINT if sandbox else str(SANDBOXED)
    arguments = [role, str(seconds), str(megabytes), sysconfig.get_path("purelib"), package]
    # -S skips .pth files, which take longer than all the rest. -u keeps a tool's output and errors in order.
    flags = ["-S", "-u"] if role == "tool" else ["-S"]
    return [*sandbox, sys.executable, *flags, "-c", BOOTSTRAP, *arguments]


def bubblewrap(scratch: bool = False) -> list[str]:
    """A command that runs another one in namespaces of its own: Python and the system's programs to read, no network,
    no other process, and an end with whoever started it.

    Args:
        scratch: Make the working directory a small one in memory. Nothing else is writable.
    """
    readable = ["/usr", "/lib", "/lib64", "/etc/ld.so.cache"]
    for prefix in {sys.base_prefix, os.path.realpath(sys.base_prefix), sys.prefix}:
        # Not all of it: an environment may have been made in the middle of the user's files.
        readable += [f"{prefix}/{part}" for part in ("bin", "lib", "lib64", "pyvenv.cfg")]
    program = shutil.which("bwrap") or "bwrap"  # on the user's PATH, which is not the sandbox's
    command = [program, "--unshare-all", "--cap-drop", "ALL", "--new-session", "--die-with-parent", "--as-pid-1"]
    for path in readable:
        command += ["--ro-bind-try", path, path]
    command += ["--ro-bind", str(SANDBOXED), MOUNT_POINT, "--dev-bind", "/dev/null", "/dev/null"]
    directory = "/"
    if scratch:
        # Python must not lie in a writable directory, where a program could replace it.
        directory = "/scratch" if any(path.startswith("/tmp/") for path in readable) else "/tmp"
        command += ["--size", str(SCRATCH_BYTES), "--tmpfs", directory]
    return [*command, "--remount-ro", "/", "--chdir", directory]


def supports_scratch() -> bool:
    """Whether bubblewrap can limit the size of a directory in memory, which it does since version 0.7."""
    program = shutil.which("bwrap")
    if program is None:
        return True  # the trial program reports that
    return b"--size" in subprocess.run([program, "--help"], capture_output=True, check=False).stdout
