# Sourced by the scripts that need a virtual environment with the package in it.

is_new_enough() {
    "$1" -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null
}

# find_python   prints a Python that can run the package. It prefers 3.14, for which vLLM has builds.
find_python() {
    local name
    for name in python3.14 python3; do
        if is_new_enough "$name"; then
            command -v "$name"
            return
        fi
    done
    echo "error: Python 3.14 or newer is needed, and neither python3.14 nor python3 on the PATH is one" >&2
    return 2
}

# activate_environment DIRECTORY [--isolated [PYTHON]]   creates the environment if needed. Unless it is isolated, it
# uses a torch that is installed already (in a GPU image, say) instead of a second one.
activate_environment() {
    local python options=(--clear)
    # activate is what venv writes last: without it an earlier start was interrupted, and --clear starts again.
    if [[ ! -x "$1/bin/python" || ! -f "$1/bin/activate" ]]; then
        python="${3:-$(find_python)}" || return
        "$python" -c 'import ensurepip' 2>/dev/null ||
            { echo "error: $python cannot create environments; on Debian or Ubuntu, install its package for venv" >&2; return 2; }
        echo "creating $1"
        if [[ "${2:-}" != --isolated ]] && "$python" -c 'import torch' 2>/dev/null; then
            options+=(--system-site-packages)
        fi
        "$python" -m venv "${options[@]}" "$1" || return 1
    fi
    # shellcheck disable=SC1091
    source "$1/bin/activate"
}

install_with_pip() {
    local packages
    python -m pip install --quiet --disable-pip-version-check --no-compile "$@" || return
    # pip would compile on one core, and the packages' own tests too. Like pip, ignore files that do not compile.
    packages="$(python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')"
    python -W ignore -m compileall -qq -j 0 -x 'site-packages/.*/tests/' "$packages" || true
}

install_with_uv() {
    python -m pip install --quiet --disable-pip-version-check uv && python -m uv pip install --quiet "$@"
}

# pip knows the user's index, and sees a torch outside the environment. .ci/run replaces this function.
install_packages() {
    install_with_pip "$@"
}

# setup EXTRA...   installs the package from this checkout with the named extras, unless that is done already.
setup() {
    local root extras stamp want versions torch missing earlier
    [[ "$(uname -s)" == Linux ]] ||
        { echo "error: rlhf runs only on Linux, and this is $(uname -s); use a Linux host, a container or WSL 2" >&2; return 2; }
    root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
    extras="$(IFS=,; echo "$*")"
    [[ -n "${VIRTUAL_ENV:-}" ]] || activate_environment "$root/.venv" || return
    stamp="$VIRTUAL_ENV/.rlhf-installed"
    want="$(cat "$root/pyproject.toml" "$root/scripts/tested-versions.txt" <(echo "$root") | sha256sum | cut -d' ' -f1)"
    for extra in base "$@"; do
        if ! grep -qsx "$want $extra" "$stamp"; then
            is_new_enough python ||
                { echo "error: $VIRTUAL_ENV has a Python before 3.14; delete or deactivate it" >&2; return 2; }
            echo "installing rlhf-cli${extras:+[$extras]} into $VIRTUAL_ENV"
            # The versions that the tests run with; but a torch that is there stays.
            versions="$VIRTUAL_ENV/tested-versions.txt"
            if python -c 'import torch' 2>/dev/null; then
                grep -v '^torch==' "$root/scripts/tested-versions.txt" > "$versions"
                # Another torch may need other dependencies than the locked ones, and pip would then replace it.
                torch="$(python -c 'import torch; print(torch.__version__)' 2>/dev/null)"
                if ! grep -qxF "torch==${torch%%+*}" "$root/scripts/tested-versions.txt"; then
                    sed -i '/^# Everything else/,$d' "$versions"
                fi
            else
                cp "$root/scripts/tested-versions.txt" "$versions"
                # The default torch needs CUDA 13. Ask the driver before downloading gigabytes that cannot run.
                torch="$(PYTHONPATH="$root" python -m rlhf_cli.node.system)" || return 2
                if [[ -n "$torch" ]]; then
                    # shellcheck disable=SC2086
                    python -m pip install --quiet --disable-pip-version-check $torch || return 1
                    sed -i "s/^torch==.*/${torch##* }/" "$versions"
                fi
            fi
            install_packages -c "$versions" -e "$root${extras:+[$extras]}" || return 1
            earlier="$(grep -s "^$want " "$stamp" || true)"
            { echo "$earlier"; echo "$want base"; for e in "$@"; do echo "$want $e"; done; } > "$stamp"
            break
        fi
    done
    # `setup test` also tries this extra. A caller that requires it names it.
    [[ "$extras" == test ]] || return 0
    if ! missing="$(python -m rlhf_cli.node.compilers 2>&1)"; then
        echo "warning: the tests of Reasoning Gym, OpenEnv and built kernels are skipped: ${missing#error: }" >&2
    elif ! setup test test-environments; then
        echo "warning: Reasoning Gym and OpenEnv could not be installed, so their tests are skipped" >&2
    fi
}

# setup_cuda   installs torch's CUDA build and the package into .venv-cuda, whichever environment is active.
setup_cuda() {
    local root
    root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
    activate_environment "$root/.venv-cuda" --isolated || return
    PYTHONPATH="$root" python -m rlhf_cli.node.compilers || return
    python -m pip install --quiet --disable-pip-version-check --no-compile \
        "$(PYTHONPATH="$root" python -m rlhf_cli.node.system cu132)" || return 1
    setup test-cuda
}

# setup_latest   installs the newest versions that pyproject.toml allows into .venv-latest, without the lock.
setup_latest() {
    local root
    root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
    activate_environment "$root/.venv-latest" --isolated || return
    install_with_uv --upgrade --compile-bytecode -e "${root}[test,test-environments,test-cuda]" || return 1
    uv pip freeze --quiet | grep -E '^(torch|transformers|peft|deepspeed)=='
}

# activate_python VERSION   activates .venv-VERSION, an environment of that Python.
activate_python() {
    local root
    root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
    is_new_enough "python$1" || { echo "error: python$1 is not on the PATH" >&2; return 2; }
    activate_environment "$root/.venv-$1" --isolated "python$1" || return
    python --version
}
