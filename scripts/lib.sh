# Shared by the scripts: messages with times, Docker, and deletion. Sourced, not run.
# shellcheck shell=bash

# A script that another one runs goes on with its clock.
export SKIFF_SCRIPT_STARTED=${SKIFF_SCRIPT_STARTED:-$(date +%s%N)}

# Seconds since the script began, with tenths.
elapsed() {
    local tenths=$((($(date +%s%N) - SKIFF_SCRIPT_STARTED) / 100000000))
    printf '%d.%d' $((tenths / 10)) $((tenths % 10))
}

step() { printf '%6ss  %s\n' "$(elapsed)" "$*"; }

die() {
    printf 'error: %s\n' "$*" >&2
    exit 1
}

docker_answers() { docker version >/dev/null 2>&1; }

# Waits up to $1 seconds for the command that follows.
wait_for() {
    local deadline=$(($(date +%s) + $1))
    shift
    until "$@"; do
        [ "$(date +%s)" -lt "$deadline" ] || return 1
        sleep 0.1
    done
}

# Whether the kernel has a mount whose resolved path, with a final slash, is $1 followed
# by the pattern $2. Without the kernel's table the answer is yes.
has_mounts() (
    escaped=$(printf %s "$1" | sed -z 's/\\/\\134/g; s/ /\\040/g; s/\t/\\011/g; s/\n/\\012/g')
    table=$(cat /proc/self/mountinfo) || return 0
    while read -r _ _ _ _ point _; do
        # shellcheck disable=SC2254
        case $point/ in "$escaped"$2) return 0 ;; esac
    done <<END
$table
END
    return 1
)

# Deletes a file or tree without following a link. Refuses one with a mount in it.
remove_tree() (
    [ -e "$1" ] || [ -L "$1" ] || return 0
    parent=$(realpath -e -- "$(dirname -- "$1")") || return
    tree=${parent%/}/$(basename -- "$1")
    if has_mounts "$tree" '/*'; then
        echo "$tree stays, because something is mounted in it; unmount that" >&2
        return 1
    fi
    rm -rf --one-file-system -- "$tree"
)

# Stops unless python3 has at least the version in .python-version.
need_python() {
    local wanted found
    wanted=$(cat .python-version)
    found=$(python3 --version 2>/dev/null) || found="no Python"
    [[ $found == Python* ]] && printf '%s\n' "$wanted" "${found#Python }" | sort --version-sort --check=quiet ||
        die "this command needs Python $wanted or newer as python3, but found $found;" \
            "install that version, and put its directory first in PATH"
}

# install_python_packages DIRECTORY REQUIREMENT...: makes a virtual environment with these packages.
# The environment is made again if the requirements or the version of Python have changed.
install_python_packages() {
    local directory=$1 wanted
    wanted="$(python3 --version) ${*:2}"
    [ "$(cat "$directory/installed" 2>/dev/null)" != "$wanted" ] || return 0
    python3 -m venv --clear "$directory" &&
        "$directory/bin/python" -m pip install --quiet --disable-pip-version-check "${@:2}" &&
        echo "$wanted" >"$directory/installed"
}
