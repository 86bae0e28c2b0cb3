# shellcheck shell=bash
# What build, lint and test share: $work, a temporary copy of this folder in which the pinned tools are found.

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
top=$(cd "$here/../.." && pwd)
tools=$top/target/tools/npm-package
export npm_config_audit=false npm_config_fund=false npm_config_update_notifier=false npm_config_loglevel=error

mkdir -p "$tools"
(
    # `make -j` may run lint and test at once.
    flock 9
    if ! cmp -s "$here/tools/package-lock.json" "$tools/installed"; then
        rm -f "$tools/installed"
        cp "$here"/tools/package{,-lock}.json "$tools"
        cd "$tools" || exit
        npm ci --ignore-scripts --include=dev >/dev/null
        cp package-lock.json installed
    fi
) 9>"$tools/lock"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cp -R "$here"/{src,tests,README.md,*.json,*.mjs} "$work"
ln -s "$tools/node_modules" "$work"
PATH=$tools/node_modules/.bin:$PATH
