# shellcheck shell=bash
# What build, lint and test share: the pinned tools, and a temporary directory.

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
top=$(cd "$here/../.." && pwd)
tools=$top/target/tools/python-package
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export PIP_DISABLE_PIP_VERSION_CHECK=1

# Installs packages into $tools, in the versions of constraints.txt.
install_tools() {
    [ "$("$tools/bin/python" --version 2>&1)" = "$(python3 --version)" ] || python3 -m venv --clear "$tools"
    "$tools/bin/pip" install --quiet --no-compile --constraint "$here/constraints.txt" "$@"
}
